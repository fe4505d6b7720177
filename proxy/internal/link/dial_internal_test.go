package link

import (
	"errors"
	"net"
	"net/netip"
	"sync"
	"testing"
	"time"

	"github.com/meshd/meshd/internal/causes"
	"github.com/meshd/meshd/proxy/internal/liveness"
	"github.com/meshd/meshd/proxy/sock"
	"github.com/meshd/meshd/tests/testutil/check"
)

// emptyPlan is enough for a handshake that gets no response.
type emptyPlan struct{ Plan }

func (emptyPlan) Trust() Trust { return Trust{} }

// The destination's kernel accepts connections, but its proxy never gets around to them.
func TestHandshakeTimeoutsReduceTheLimit(t *testing.T) {
	listener := check.Must(net.Listen("tcp", "127.0.0.1:0"))
	t.Cleanup(func() { _ = listener.Close() })

	manager := &Manager{Plan: emptyPlan{}, Compute: NewComputeSlots(slowStreak), HandshakeTimeout: time.Second}
	endpoint := manager.NewEndpoint(Target{})
	monitor := liveness.NewMonitor(func(string) bool { return true })

	var handshakes sync.WaitGroup
	for range slowStreak {
		address := net.TCPAddrFromAddrPort(netip.MustParseAddrPort(listener.Addr().String()))
		conn := NewExternal(&Registry{}, sock.New(check.Must(net.DialTCP("tcp", nil, address))), monitor)
		conn.Endpoint = endpoint
		t.Cleanup(func() { _ = conn.Close() })

		handshakes.Go(func() {
			if _, err := endpoint.handshake(t.Context(), conn, nil); !errors.Is(err, causes.ErrHandshakeTimeout) {
				t.Errorf("the handshake returned %v", err)
			}
		})
	}
	handshakes.Wait()

	if got := endpoint.Attempts.window.limit(time.Now()); got != minAttempts {
		t.Errorf("the limit is %d, want %d", got, minAttempts)
	}
}

func TestShortDeadlinesDoNotReduceTheLimit(t *testing.T) {
	var w window

	now := time.Now()
	for range slowStreak {
		w.observeDelay(now.Add(-slowSetup/2), now)
	}

	if got := w.limit(now); got != maxAttempts {
		t.Errorf("the limit is %d, want %d", got, maxAttempts)
	}
}
