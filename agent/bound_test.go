package agent_test

import (
	"fmt"
	"log/slog"
	"net"
	"testing"
	"time"

	"github.com/meshd/meshd/agent"
	"github.com/meshd/meshd/agent/consul/consulapi"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/ports"
)

// waitUntilBound starts an agent with the Consul API at address, and returns when it would report to systemd that it is ready.
func waitUntilBound(t *testing.T, address string) {
	t.Helper()

	b := newBench(t)
	b.cfg.ConsulAPI = &consulapi.Config{Address: address}
	a := check.Must(agent.New(b.cfg, slog.New(slog.DiscardHandler)))

	done := make(chan error, 1)
	go func() { done <- a.Run(t.Context()) }()
	t.Cleanup(func() { check.NoError(t, <-done) })

	select {
	case <-a.Bound():
	case <-time.After(check.Timeout):
		t.Fatal("the agent never becomes ready")
	}
}

func TestConsulAPIListensOnceBound(t *testing.T) {
	t.Parallel()

	address := fmt.Sprintf("127.0.0.1:%d", ports.Free(t))
	waitUntilBound(t, address)

	conn, err := net.Dial("tcp", address)
	check.NoError(t, err)
	check.NoError(t, conn.Close())
}

func TestTakenConsulPortDoesNotBlockBound(t *testing.T) {
	t.Parallel()

	taken := check.Must(net.Listen("tcp", "127.0.0.1:0"))
	t.Cleanup(func() { _ = taken.Close() })

	waitUntilBound(t, taken.Addr().String())
}
