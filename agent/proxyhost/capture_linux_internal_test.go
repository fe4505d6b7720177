package proxyhost

import (
	"context"
	"log/slog"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/proxy/feed"
	"github.com/meshd/meshd/tests/testutil/check"
)

// feedVariable makes the test binary stand in for the proxy. The agent doesn't track a proxy in its own process.
const feedVariable = "MESHD_TEST_PROXY_FEED"

func TestRestartedAgentKeepsThePortsOfItsProxy(t *testing.T) {
	log := slog.New(slog.DiscardHandler)

	if socket := os.Getenv(feedVariable); socket != "" {
		client := feed.NewClient(feed.ClientConfig{Log: log, Proxy: "vm", Socket: socket})
		t.Fatal(client.Run(t.Context(), nil)) // it gets no plan, and runs until it is killed
	}

	t.Parallel()

	dir := check.Must(statedir.Open(filepath.Join(t.TempDir(), "agent")))
	sockets := check.Must(os.MkdirTemp("", "feed")) //nolint:usetesting // the paths of Unix sockets must be short
	t.Cleanup(func() { _ = os.RemoveAll(sockets) })

	captured := check.Must(net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)}))
	t.Cleanup(func() { _ = captured.Close() })

	expectLost := func(when string, server *feed.Server, want int) {
		m := New(Config{Log: log, Feed: server})
		m.state.Listeners = []ListenerStatus{{Address: captured.Addr().String(), Since: time.Now().Add(-time.Minute), inUse: true}}

		if lost := m.LostPorts(); len(lost) != want {
			t.Errorf("%s: lost ports %v, want %d", when, lost, want)
		}
	}

	first, stopFirst := startFeed(t, dir, filepath.Join(sockets, "first"))
	expectLost("with an unknown holder", first, 1)

	socket := check.Must(captured.File())
	t.Cleanup(func() { _ = socket.Close() })

	process := exec.CommandContext(t.Context(), check.Must(os.Executable()), "-test.run=^"+t.Name()+"$")
	process.Env = append(os.Environ(), feedVariable+"="+filepath.Join(sockets, "first"))
	process.ExtraFiles = []*os.File{socket}
	check.NoError(t, process.Start())
	t.Cleanup(func() { _ = process.Wait() })

	check.Eventually(t, "the agent saves the proxy's process", func() bool {
		saved, _ := dir.Read("proxy-processes")
		return len(saved) > 0
	})
	expectLost("before the proxy's sockets are taken over", first, 0)

	stopFirst()

	second, _ := startFeed(t, dir, filepath.Join(sockets, "second")) // the proxy never finds this socket
	check.Eventually(t, "the next agent loads the proxy's process", func() bool { return second.HasDisconnected("vm") })
	expectLost("before the proxy reconnects", second, 0)
}

// startFeed runs the agent's end of the feed until stop is called or the test ends.
func startFeed(t *testing.T, store feed.Store, socket string) (server *feed.Server, stop func()) {
	t.Helper()

	server = feed.NewServer(feed.ServerConfig{Log: slog.New(slog.DiscardHandler), Store: store})
	l := check.Must(net.Listen("unix", socket))
	ctx, cancel := context.WithCancel(t.Context())

	var running sync.WaitGroup
	running.Go(func() { _ = server.Run(ctx, l) })

	stop = sync.OnceFunc(func() {
		cancel()
		running.Wait()
		_ = server.Close()
	})
	t.Cleanup(stop)

	return server, stop
}
