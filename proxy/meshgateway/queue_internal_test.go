package meshgateway

import (
	"log/slog"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/meshd/meshd/proxy/dial"
)

// The queue decides which caller gets the next link, and how many links are dialed.
func TestDisconnectedCallersLeaveTheQueue(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		gateway := New(slog.New(slog.DiscardHandler), prometheus.NewRegistry(), &dial.Dialer{})
		withoutLinks := &peer{free: make(chan *link), giveUp: make(chan struct{})}

		var counted atomic.Int32
		var callers []net.Conn
		for range 16 {
			caller, accepted := net.Pipe()
			callers = append(callers, caller)

			_ = accepted.SetReadDeadline(time.Now().Add(time.Second)) // left over from reading the request
			go func() {
				if _, outcome := gateway.openFor(t.Context(), accepted, withoutLinks, message{}); outcome.Result == abandoned {
					counted.Add(1)
				}
			}()
		}

		time.Sleep(2 * time.Second)
		for _, caller := range callers[2:] {
			_ = caller.Close()
		}
		synctest.Wait()

		if got := withoutLinks.waiting.Load(); got != 2 {
			t.Errorf("%d callers are waiting for a link, want only the 2 that are still connected", got)
		}
		if got := counted.Load(); got != 14 {
			t.Errorf("%d connections count as abandoned, want 14", got)
		}
	})
}
