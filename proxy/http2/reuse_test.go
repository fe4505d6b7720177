package http2_test

import (
	"errors"
	"sync"
	"testing"

	"github.com/meshd/meshd/proxy/http2"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/l7test"
)

// An exchange that is closed at any moment, before it has a stream, too, is over for itself alone: what
// it leaves is used by others at once, and none of them ends with it.
func TestClosedAtAnyMoment(t *testing.T) {
	t.Parallel()
	far := serve(t, l7test.Handler(func(*l7.Exchange) l7.Response { return text("ok") }), func(c *http2.ServerConfig) { c.Sink, c.Bounds.Resets = nil, 1<<30 })
	pool := newPool(t, far.Addr, func(c *http2.PoolConfig) { c.MaxConns, c.HTTP2.Streams = 1, 8 })
	var wg sync.WaitGroup
	for range 4 {
		wg.Go(func() {
			for range check.Quick(1000, 5000) {
				resp := pool.Forward(newExchange("GET /", nil))
				_, err := resp.Head(l7.DontWait{})
				resp.Close()
				if err != nil && !errors.Is(err, l7.ErrPending) {
					t.Errorf("got %v", err)
					return
				}
			}
		})
		wg.Go(func() {
			for range check.Quick(100, 500) {
				if g := pull(pool.Forward(newExchange("GET /", nil)), true); g.Body != "ok" || g.Reason != l7.None {
					t.Errorf("got %+v", g)
					return
				}
			}
		})
	}
	wg.Wait()
}
