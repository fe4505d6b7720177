package http2_test

import (
	"context"
	"errors"
	"net"
	"sync"
	"sync/atomic"
	"testing"

	xhttp2 "golang.org/x/net/http2"

	"github.com/meshd/meshd/proxy/http2"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/tests/testutil/check"
)

// failingConn is a connection whose first write waits for fail, and fails.
type failingConn struct {
	net.Conn

	begun func()
	fail  chan struct{}
}

func (c *failingConn) Write([]byte) (int, error) {
	c.begun()
	<-c.fail
	return 0, errors.New("broken pipe")
}

// A request that was given to a connection, and not sent when that broke, goes to another one.
func TestGivenToADyingConnection(t *testing.T) {
	t.Parallel()
	addr := serveFrames(t, nil, func(p *rawPeer) {
		for r := p.request(); r != nil; r = p.request() {
			p.answer(r.StreamID, "ok")
		}
	})
	writing, fail := make(chan struct{}), make(chan struct{})
	var dials atomic.Int32
	pool := newPool(t, addr, func(cfg *http2.PoolConfig) {
		dial := cfg.Dial
		cfg.Dial = func(ctx context.Context) (net.Conn, error) {
			nc, err := dial(ctx)
			if err == nil && dials.Add(1) == 1 {
				nc = &failingConn{Conn: nc, begun: sync.OnceFunc(func() { close(writing) }), fail: fail}
			}
			return nc, err
		}
	})
	first := pool.Forward(newExchange("GET /", nil))
	if _, err := first.Head(l7.DontWait{}); !errors.Is(err, l7.ErrPending) {
		t.Fatal(err)
	}
	<-writing
	late := make([]l7.Response, 20)
	for i := range late {
		late[i] = pool.Forward(newExchange("POST /", nil))
		if _, err := late[i].Head(l7.DontWait{}); !errors.Is(err, l7.ErrPending) {
			t.Fatal(err)
		}
	}
	close(fail)
	for i, resp := range late {
		if g := pull(resp, true); g.Body != "ok" {
			t.Errorf("request %d: %+v", i, g)
		}
	}
	pull(first, true) // it may have been sent: any end will do
}

// No request is sent on a connection after its GOAWAY, however close they come: the peer would not answer it.
func TestGoAwayUnderLoad(t *testing.T) {
	t.Parallel()
	const perConn = 5
	addr := serveFrames(t, nil, func(p *rawPeer) {
		for n := 1; ; n++ {
			r := p.request()
			switch {
			case r == nil:
				return
			case n > perConn:
				continue // not processed, and the connection stays
			case n == perConn:
				_ = p.WriteGoAway(r.StreamID, xhttp2.ErrCodeNo, nil)
			}
			p.answer(r.StreamID, "ok")
		}
	})
	pool := newPool(t, addr, nil)
	var clients sync.WaitGroup
	for range 8 {
		clients.Go(func() {
			for range check.Quick(40, 200) {
				// Three attempts may all come too late.
				if g := pull(pool.Forward(newExchange("GET /", nil)), true); g.Body != "ok" && g.Reason != l7.UpstreamReset {
					t.Errorf("%+v", g)
				}
			}
		})
	}
	clients.Wait()
}
