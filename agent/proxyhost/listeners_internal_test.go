package proxyhost

import (
	"log/slog"
	"net"
	"os"
	"strings"
	"testing"

	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestProxyMetricsSocketDoesNotServeAListener(t *testing.T) {
	t.Parallel()

	// This process stands in for the proxy.
	socket := check.Must(net.Listen("tcp", "127.0.0.1:0"))
	t.Cleanup(func() { _ = socket.Close() })

	address := socket.Addr().String()
	port := strings.TrimPrefix(address, "127.0.0.1")

	for metrics, wantHeld := range map[string]bool{address: false, "localhost" + port: false, "127.0.0.2" + port: true, "127.0.0.1:1": true, "": true} {
		s := newSockets(slog.New(slog.DiscardHandler), metrics)
		s.update(t.Context(), []proxy.Listener{{Name: "l", Kind: proxy.ListenUpstream, Address: address}}, func(string) *os.File { return nil }, []int{os.Getpid()})

		got := s.status["l"]
		if got.Held != wantHeld || strings.Contains(got.Waiting, "serves its metrics") == wantHeld {
			t.Errorf("with metrics on %q: got %+v, want Held to be %t", metrics, got, wantHeld)
		}
	}
}
