package containers

import (
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/meshd/meshd/agent/source"
)

func TestFailedInspectionKeepsSavedServices(t *testing.T) {
	t.Parallel()

	engine := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path != "/_ping" {
			w.WriteHeader(http.StatusGatewayTimeout)
		}
	}))
	defer engine.Close()

	cgroups := []string{":/docker/abc123"}
	saved := source.State{
		Services: []source.Service{{Origin: "container gone", Cgroups: []string{":/docker/def456"}}, {Origin: "container db", Cgroups: cgroups}},
		Groups:   []source.Group{{Container: "db", Cgroups: cgroups}},
	}
	w := &Watcher{earlier: func(string) source.State { return saved }, running: map[string]*container{}, listed: true}

	api := source.API{URL: engine.URL, Transport: &http.Transport{DisableKeepAlives: true}}
	if err := w.inspect(t.Context(), api, "abc123", nil); err != nil {
		t.Fatal(err)
	}

	w.publish()

	got := w.State()
	if len(got.Services) != 1 || got.Services[0].Origin != "container db" || len(got.Groups) != 1 || len(got.Problems) != 1 {
		t.Errorf("state = %+v, want db's service and group, and a problem", got)
	}
}
