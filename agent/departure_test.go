package agent_test

import (
	"bytes"
	"context"
	"log/slog"
	"net/http"
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/meshd/meshd/agent"
	"github.com/meshd/meshd/agent/agenttest"
	"github.com/meshd/meshd/agent/localapi"
	"github.com/meshd/meshd/tests/testutil/check"
)

func drained(s agenttest.Seen) bool {
	return len(s.Registered) == 1 && bytes.Contains(s.Registered[0].GetStatus(), []byte(`"drain":true`))
}

func TestDeparture(t *testing.T) {
	t.Parallel()
	for name, row := range map[string]struct {
		hook, shutdown bool
		server         string
		drains         bool
		left           int // registrations
	}{
		"restart":                        {left: 1},
		"restart with a hung server":     {server: "hung", left: 1},
		"shutdown":                       {shutdown: true, drains: true},
		"shutdown with the hook":         {hook: true, drains: true},
		"shutdown with a failing server": {shutdown: true, server: "failing", drains: true, left: 1},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			b := newBench(t)
			b.write("services.d/web.hcl", `service "web" {}`)
			a := check.Must(agent.New(b.cfg, slog.New(slog.DiscardHandler)))
			a.DetectShutdown(func(context.Context) bool { return row.shutdown })
			ctx, stop := context.WithCancel(t.Context())
			defer stop()
			done := make(chan error, 1)
			go func() { done <- a.Run(ctx) }()
			b.status("registered", func(s localapi.Status) bool { return s.Registration.Current })

			goodbye, stopped := make(chan bool, 1), make(chan struct{})
			var said atomic.Bool
			refuse := func(rpc string) error {
				if rpc != "Goodbye" || said.Swap(true) {
					return nil
				}
				seen, _ := b.server.Seen()
				goodbye <- drained(seen)
				switch row.server {
				case "hung":
					<-stopped
				case "failing":
					return status.Error(codes.Internal, "cannot record the goodbye")
				}
				return nil
			}
			b.refuse.Store(&refuse)
			if row.hook {
				if code, body, err := b.callContext(t.Context(), http.MethodPost, "/v1/agent/pre-shutdown", ""); err != nil || code != http.StatusOK {
					t.Fatalf("pre-shutdown: %d %s, %v", code, body, err)
				}
			}
			stop()
			check.NoError(t, <-done)
			close(stopped)
			check.Eventually(t, "a goodbye", said.Load)
			if got := <-goodbye; got != row.drains {
				t.Errorf("drained before the goodbye: %v", got)
			}
			b.seen("the remaining registrations", func(s agenttest.Seen) bool { return len(s.Registered) == row.left })

			b.start()
			b.seen("an undrained instance", func(s agenttest.Seen) bool { return len(s.Registered) == 1 && !drained(s) })
		})
	}
}

// Containers stop before the agent does. Their services must still be usable if the host then boots before the servers.
func TestShutdownKeepsStoppedServices(t *testing.T) {
	t.Parallel()

	b := newBench(t)
	b.write("services.d/app.hcl", `service "web" {}`)
	b.start()

	leaf := filepath.Join(b.cfg.DataDir, "leaves", "service.default.web.pem")
	hasLeaf := func() bool {
		_, err := os.Stat(leaf)
		return err == nil
	}
	check.Eventually(t, "a certificate", hasLeaf)

	_, _, err := b.callContext(t.Context(), http.MethodPost, "/v1/agent/pre-shutdown", "")
	check.NoError(t, err)

	b.write("services.d/app.hcl", `service "api" {}`)
	b.seen("both services", func(s agenttest.Seen) bool { return len(s.Registered) == 2 })

	if !hasLeaf() {
		t.Error("the stopped service's certificate was deleted")
	}
}
