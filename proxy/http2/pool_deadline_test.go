package http2_test

import (
	"context"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	xhttp2 "golang.org/x/net/http2"

	"github.com/meshd/meshd/proxy/http2"
	"github.com/meshd/meshd/proxy/l7"
)

func TestGivingUpDoesNotFailASharedDial(t *testing.T) {
	for _, limit := range []string{"ConnectBy", "Deadline", "Cancel"} {
		t.Run(limit, func(t *testing.T) {
			dial := serveFramesInMemory(t, nil, func(p *rawPeer) {
				for r := p.request(); r != nil; r = p.request() {
					p.answer(r.StreamID, "ok")
				}
			})

			connect := make(chan struct{})
			pool := newPoolWithDialer(t, func(ctx context.Context) (net.Conn, error) {
				select {
				case <-connect:
					return dial(ctx)
				case <-ctx.Done():
					return nil, ctx.Err()
				}
			}, func(c *http2.PoolConfig) { c.ConnectTimeout = time.Minute })

			ex := newExchange("GET /", nil)
			impatient, patient := pool.Forward(ex), pool.Forward(newExchange("GET /", nil))

			switch limit {
			case "ConnectBy":
				ex.ConnectBy = time.Now().Add(10 * time.Millisecond)
			case "Deadline":
				ex.Deadline = time.Now().Add(10 * time.Millisecond)
			default:
				time.AfterFunc(10*time.Millisecond, func() { impatient.Cancel(l7.Timeout) })
			}

			_, _ = impatient.Head(l7.DontWait{})
			_, _ = patient.Head(l7.DontWait{})

			if g := pull(impatient, false); g.Reason != l7.Timeout {
				t.Errorf("the request that started the dial got %+v", g)
			}

			close(connect)

			if g := pull(patient, false); g.Body != "ok" {
				t.Errorf("the other request got %+v", g)
			}
		})
	}
}

func TestConnectByAppliesAfterGoAway(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dial := serveFramesInMemory(t, nil, func(p *rawPeer) {
			first := p.request().StreamID
			p.answer(first, "ok")

			for p.request() != nil {
				_ = p.WriteGoAway(first, xhttp2.ErrCodeNo, nil)
			}
		})

		var dialed atomic.Bool
		pool := newPoolWithDialer(t, func(ctx context.Context) (net.Conn, error) {
			if !dialed.Swap(true) {
				return dial(ctx)
			}

			select {
			case <-ctx.Done():
			case <-t.Context().Done():
			}

			return nil, context.DeadlineExceeded
		}, func(c *http2.PoolConfig) { c.ConnectTimeout = time.Minute })

		if g := pull(pool.Forward(newExchange("GET /", nil)), false); g.Body != "ok" {
			t.Fatalf("the first request got %+v", g)
		}

		ex := newExchange("GET /", nil)
		ex.ConnectBy = time.Now().Add(time.Second)

		g := pull(pool.Forward(ex), false)
		if late := time.Since(ex.ConnectBy); g.Reason != l7.Timeout || late != 0 {
			t.Errorf("got %s %s after ConnectBy, want a timeout at ConnectBy", g.Reason, late)
		}
	})
}
