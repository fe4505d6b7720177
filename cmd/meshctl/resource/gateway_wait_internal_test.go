package resource

import (
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/server/client"
)

// serveProblems returns a client of a server whose service has one problem at the first read, and another at later reads.
func serveProblems(t *testing.T, first, later string) *client.Client {
	t.Helper()

	socket := filepath.Join(t.TempDir(), "s")
	listener, err := new(net.ListenConfig).Listen(t.Context(), "unix", socket)
	if err != nil {
		t.Fatal(err)
	}

	var read atomic.Bool
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		if req.URL.Path == "/v1/rollout" {
			_, _ = io.WriteString(w, `{"done": true}`)
			return
		}

		problem := first
		if read.Swap(true) {
			problem = later
		}
		_, _ = fmt.Fprintf(w, `{"status": {"instances": 1, "problems": [%s]}}`, problem)
	}))
	_ = server.Listener.Close()
	server.Listener = listener
	server.Start()
	t.Cleanup(server.Close)

	api, err := client.New(client.Config{Address: "unix://" + socket})
	if err != nil {
		t.Fatal(err)
	}
	return api
}

func TestGatewayWait(t *testing.T) {
	t.Parallel()

	const taken = `{"on": "vm", "code": "upstream_port", "kind": "listen-failed", "subject": "gateway/default/edge/80"}`
	spec := json.RawMessage(`{"name": "edge", "listeners": [{"port": 80}]}`)

	for name, tt := range map[string]struct {
		change, first, later string
		fails                bool
	}{
		"free":        {change: client.ChangeCreated},
		"taken":       {change: client.ChangeCreated, later: taken, fails: true},
		"still taken": {change: client.ChangeUpdated, first: taken, later: taken, fails: true},
		"just freed":  {change: client.ChangeUpdated, first: taken},
		"deleted":     {change: client.ChangeDeleted, first: taken, later: taken},
		"upstream":    {change: client.ChangeCreated, later: strings.Replace(taken, "gateway/", "upstream/", 1)},
		"omitted":     {change: client.ChangeCreated, later: strings.Replace(taken, "upstream_port", "plan", 1), fails: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			w := waiter{on: true, limit: time.Millisecond}
			app := &cli.App{Out: io.Discard, Err: io.Discard, Format: "json"}
			change := client.Change{Kind: client.KindGateway, Name: "edge", Change: tt.change, Before: spec, After: spec}

			err := w.change(t.Context(), app, serveProblems(t, tt.first, tt.later), nil, func() (client.Result, error) {
				return client.Result{Changes: []client.Change{change}}, nil
			})
			if (err != nil) != tt.fails || tt.fails && !strings.Contains(err.Error(), "edge on node vm") {
				t.Errorf("got error %v, want failure: %t", err, tt.fails)
			}
		})
	}
}
