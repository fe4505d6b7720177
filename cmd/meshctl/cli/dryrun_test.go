package cli_test

import (
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestDryRunBlocksWrites(t *testing.T) {
	t.Parallel()
	socket := filepath.Join(t.TempDir(), "s")
	listener, err := new(net.ListenConfig).Listen(t.Context(), "unix", socket)
	check.NoError(t, err)
	var received []string
	server := &httptest.Server{Listener: listener, Config: &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		received = append(received, r.Method+" "+r.URL.EscapedPath())
		_, _ = io.WriteString(w, "{}")
	})}}
	server.Start()
	ctx := (&cli.App{DryRun: true}).Intercept(t.Context())
	api, agent := check.Must(client.New(client.Config{Address: "unix://" + socket})), cli.Agent{Socket: socket}
	failure := func(_ any, err error) error { return err }

	check.NoError(t, failure(api.Status(ctx)))
	check.NoError(t, failure(api.Can(ctx, client.CanRequest{})))
	check.NoError(t, failure(api.Apply(ctx, client.ApplyRequest{DryRun: true})))
	check.NoError(t, failure(agent.Status(ctx)))

	// A write to a server goes to its dry-run route, and a write to an agent isn't sent.
	check.NoError(t, failure(api.Apply(ctx, client.ApplyRequest{})))
	check.NoError(t, failure(api.RemoveServer(ctx, "../../../../tokens/1")))
	check.NoError(t, failure(api.RestoreSnapshot(ctx, strings.NewReader(`{"dry_run":true}`))))
	if failure(agent.Raw(ctx, http.MethodPost, "/v1/agent/leave")) == nil {
		t.Error("a write to the agent succeeded")
	}

	server.Close()
	want := []string{
		"GET /v1/status", "POST /v1/can-i", "POST /v1/apply", "GET /v1/agent/status",
		"POST /v1/dry-run/apply", "DELETE /v1/dry-run/operator/raft/servers/..%2F..%2F..%2F..%2Ftokens%2F1", "POST /v1/dry-run/snapshot/restore",
	}
	if diff := cmp.Diff(want, received); diff != "" {
		t.Error(diff)
	}
}
