package check_test

import (
	"io"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/meshd/meshd/agent/check"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
)

func TestBodyAndTLSOfConsulChecks(t *testing.T) {
	t.Parallel()
	app := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if body, _ := io.ReadAll(r.Body); string(body) != "ping" {
			w.WriteHeader(http.StatusBadRequest)
		}
	})
	plain, secure := httptest.NewServer(app), httptest.NewTLSServer(app)
	t.Cleanup(plain.Close)
	t.Cleanup(secure.Close)
	for name, row := range map[string]struct {
		fields map[string]any
		want   catalog.Health
	}{
		"body":          {map[string]any{"HTTP": plain.URL, "Method": "POST", "Body": "ping"}, catalog.HealthPassing},
		"TLS":           {map[string]any{"TCP": secure.Listener.Addr().String(), "TCPUseTLS": true, "TLSSkipVerify": true}, catalog.HealthPassing},
		"unknown roots": {map[string]any{"TCP": secure.Listener.Addr().String(), "TCPUseTLS": true}, catalog.HealthCritical},
		"no TLS":        {map[string]any{"TCP": plain.Listener.Addr().String(), "TCPUseTLS": true, "TLSSkipVerify": true}, catalog.HealthCritical},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			row.fields["Interval"] = "1s"
			c := consul.ReadCheck(consul.NewObject(row.fields), "alive").Check
			if err := c.Validate(); err != nil {
				t.Fatal(err)
			}
			if s := until(t, run(t, check.Config{}, c), ran); s.Health != row.want {
				t.Errorf("%s %q, want %s", s.Health, s.Output, row.want)
			}
		})
	}
}
