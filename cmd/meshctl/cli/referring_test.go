package cli_test

import (
	"encoding/json"
	"net"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"slices"
	"testing"

	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestListReferringFallsBackOnlyWithoutTheFilter(t *testing.T) {
	t.Parallel()

	for _, row := range []struct {
		server string
		status int
		body   string // in response to the filter
		want   []string
	}{
		{"current", http.StatusOK, `{"items":[{"name":"filtered"}]}`, []string{"filtered", "filtered"}},
		{"0.7.0", http.StatusBadRequest, `{"error":{"code":"invalid","message":"invalid request"}}`, []string{"all"}},
		{"failing", http.StatusInternalServerError, `{"error":{"code":"internal","message":"internal error"}}`, nil},
	} {
		socket := filepath.Join(t.TempDir(), "s")
		listener, err := new(net.ListenConfig).Listen(t.Context(), "unix", socket)
		check.NoError(t, err)

		server := &httptest.Server{Listener: listener, Config: &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			status, body := http.StatusOK, `{"items":[{"name":"all"}]}`
			if r.URL.Query().Has("refers_to") {
				status, body = row.status, row.body
			}

			w.Header().Set("Content-Type", "application/json")
			w.WriteHeader(status)

			if err := json.NewEncoder(w).Encode(json.RawMessage(body)); err != nil {
				t.Error(err)
			}
		})}}
		server.Start()
		t.Cleanup(server.Close)

		api, err := client.New(client.Config{Address: "unix://" + socket})
		check.NoError(t, err)

		items, err := cli.ListReferring(t.Context(), api, client.KindIntention, []string{"label/pci", "jwt_provider/sso"})

		var got []string
		for _, item := range items {
			got = append(got, item.Name)
		}

		if !slices.Equal(got, row.want) || (err != nil) != (row.want == nil) {
			t.Errorf("%s server: got %v, %v, want %v", row.server, got, err, row.want)
		}
	}
}
