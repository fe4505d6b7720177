package link

import (
	"context"
	"net"
	"net/netip"
	"sync"
	"testing"
	"time"

	"github.com/meshd/meshd/proxy/internal/liveness"
	"github.com/meshd/meshd/proxy/sock"
	"github.com/meshd/meshd/tests/testutil/check"
)

// emptyPlan is enough for a handshake that gets no response.
type emptyPlan struct{ Plan }

func (emptyPlan) Trust() Trust { return Trust{} }

// dialUnresponsive connects to a port whose kernel accepts connections, but whose process never reads them.
func dialUnresponsive(t *testing.T, endpoint *Endpoint) *Conn {
	t.Helper()

	listener := check.Must(net.Listen("tcp", "127.0.0.1:0"))
	t.Cleanup(func() { _ = listener.Close() })

	address := net.TCPAddrFromAddrPort(netip.MustParseAddrPort(listener.Addr().String()))
	socket := sock.New(check.Must(net.DialTCP("tcp", nil, address)))

	conn := NewExternal(&Registry{}, socket, liveness.NewMonitor(func(string) bool { return true }))
	conn.Endpoint = endpoint
	t.Cleanup(func() { _ = conn.Close() })

	return conn
}

func TestHandshakeTimeoutsReduceTheLimitOnlyUnderOverload(t *testing.T) {
	t.Parallel()

	const short = 2 * time.Second

	for name, test := range map[string]struct {
		handshakeTimeout, callTimeout time.Duration
		acceptsStreams                bool
		want                          int
	}{
		"overloaded":     {short, time.Hour, true, minAttempts},
		"frozen":         {short, time.Hour, false, maxAttempts},
		"short deadline": {time.Hour, short, true, maxAttempts},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			manager := &Manager{Plan: emptyPlan{}, HandshakeTimeout: test.handshakeTimeout}

			endpoint := manager.NewEndpoint(Target{})
			if test.acceptsStreams {
				endpoint.Attempts.connectedAt.set(time.Hour) // recent for as long as the test runs
			}

			ctx, cancel := context.WithTimeout(t.Context(), test.callTimeout)
			defer cancel()

			var handshakes sync.WaitGroup
			for range slowStreak {
				conn := dialUnresponsive(t, endpoint)
				handshakes.Go(func() { _, _ = endpoint.handshake(ctx, conn, nil) }) // always times out
			}
			handshakes.Wait()

			if got := endpoint.Attempts.window.limit(time.Now()); got != test.want {
				t.Errorf("the limit is %d, want %d", got, test.want)
			}
		})
	}
}
