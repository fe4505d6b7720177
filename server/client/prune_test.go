package client_test

import (
	"encoding/json"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"testing"

	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
)

// A 0.7.0 server prunes connected hosts unless it is asked not to, and rejects prune_connected.
func TestPruneOnReleasedServers(t *testing.T) {
	t.Parallel()

	released := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		var fields map[string]any

		switch err := json.NewDecoder(r.Body).Decode(&fields); {
		case err != nil || fields["prune_connected"] != nil:
			http.Error(w, `{"error":{"code":"invalid","message":"unknown field"}}`, http.StatusBadRequest)
		case fields["refuse_connected"] == true:
			http.Error(w, `{"error":{"code":"conflict","message":"connected"}}`, http.StatusConflict)
		default:
			_, _ = io.WriteString(w, "{}")
		}
	}))

	socket := filepath.Join(t.TempDir(), "s")
	check.NoError(t, released.Listener.Close())
	released.Listener = check.Must((&net.ListenConfig{}).Listen(t.Context(), "unix", socket))
	released.Start()

	defer released.Close()

	api := check.Must(client.New(client.Config{Address: "unix://" + socket}))

	for pruneConnected, want := range map[bool]client.Code{false: client.CodeConflict, true: ""} {
		_, applyErr := api.Apply(t.Context(), client.ApplyRequest{Set: "hosts", Prune: true, PruneConnected: pruneConnected})
		_, deleteErr := api.DeleteAll(t.Context(), client.DeleteRequest{Prune: true, PruneConnected: pruneConnected})

		if client.CodeOf(applyErr) != want || client.CodeOf(deleteErr) != want {
			t.Errorf("PruneConnected %t: %v and %v, want %q", pruneConnected, applyErr, deleteErr, want)
		}
	}
}
