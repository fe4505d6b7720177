package http2_test

import (
	"context"
	"io"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	xhttp2 "golang.org/x/net/http2"

	"github.com/meshd/meshd/proxy/http2"
	"github.com/meshd/meshd/proxy/l7"
)

// A connection that has been idle for a long time is pinged along with its next request. If it doesn't respond, that request keeps
// waiting, and later ones use a new connection, even if the pool is full.
func TestPoolAfterLongIdle(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var dials, pings atomic.Int32
		pool := http2.NewPool(http2.PoolConfig{
			PingAfter: 15 * time.Second, PingTimeout: 5 * time.Second, MaxConns: 1,
			PoolConfig: l7.PoolConfig{IdleTimeout: -1, AnswerTimeout: 2 * time.Minute, Dial: func(context.Context) (net.Conn, error) {
				near, far := net.Pipe()
				n := dials.Add(1)
				lives := n > 1
				go func() {
					p := newRawPeer(t, far, nil)
					if p == nil {
						t.Error("no preface came")
						return
					}
					_ = far.SetDeadline(time.Time{})
					for first := true; ; first = false {
						switch f := p.next(xhttp2.FrameHeaders, xhttp2.FramePing).(type) {
						case *xhttp2.MetaHeadersFrame:
							if lives || first {
								p.answer(f.StreamID, "ok")
							}
						case *xhttp2.PingFrame:
							pings.Add(1)
							if lives {
								_ = p.WritePing(true, f.Data)
							}
						default:
							_ = far.Close() // the end
							return
						}
					}
				}()
				return near, nil
			}},
		})
		if g := pull(pool.Forward(newExchange("GET /", nil)), false); g.Body != "ok" {
			t.Fatalf("got %+v", g)
		}
		<-time.After(time.Hour) // of the test's own clock
		waiting := make(chan got, 1)
		go func() { waiting <- pull(pool.Forward(newExchange("POST /", nil)), false) }()

		time.Sleep(6 * time.Second)
		begun := time.Now()
		if g := pull(pool.Forward(newExchange("POST /", nil)), false); g.Body != "ok" || time.Since(begun) > time.Second {
			t.Errorf("after %s the next one got %+v", time.Since(begun), g)
		}
		if dials.Load() != 2 || pings.Load() != 1 {
			t.Errorf("%d connections, %d questions, want 2 and 1", dials.Load(), pings.Load())
		}

		first := <-waiting
		if first.Reason != l7.Timeout {
			t.Errorf("the first request got %+v, want it to wait for its response timeout", first)
		}

		pool.CloseIdle()
		time.Sleep(time.Minute) // lets the connections close
	})
}

// An outage can start between the TLS handshake and a proxy's first frame, so only the response timeout applies to a proxy.
func TestUpstreamNeverSendsSettings(t *testing.T) {
	t.Parallel()
	for pingAfter, want := range map[time.Duration]l7.Reason{15 * time.Second: l7.Timeout, -1: l7.UpstreamProtocol} {
		synctest.Test(t, func(t *testing.T) {
			pool := http2.NewPool(http2.PoolConfig{PingAfter: pingAfter, PoolConfig: l7.PoolConfig{Dial: func(context.Context) (net.Conn, error) {
				near, far := net.Pipe()
				go func() { _, _ = io.Copy(io.Discard, far) }()
				return near, nil
			}}})
			if g := pull(pool.Forward(newExchange("POST /", nil)), false); g.Reason != want {
				t.Errorf("with PingAfter %s, got %+v, want %s", pingAfter, g, want)
			}
			pool.CloseIdle()
			<-time.After(time.Minute) // lets the connection close
		})
	}
}
