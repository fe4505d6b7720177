package http2_test

import (
	"context"
	"io"
	"net"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/proxy/http1"
	"github.com/meshd/meshd/proxy/http2"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/sock"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/l7test"
)

const mebibyte = 1 << 20

// zeroBody is a body of zeros that counts how much of it was read.
type zeroBody struct {
	size  int
	read  atomic.Int64
	block [16 << 10]byte
}

func (b *zeroBody) Next(limit int, _ l7.Waker) ([]byte, error) {
	n := min(limit, len(b.block), b.size-int(b.read.Load()))
	if int(b.read.Add(int64(n))) == b.size {
		return b.block[:n], io.EOF
	}

	return b.block[:n], nil
}

func (*zeroBody) Trailers() http1.Fields { return nil }
func (*zeroBody) Blocking() bool         { return false }
func (*zeroBody) Cancel(l7.Reason)       {}

// neverReads is the response of an application that doesn't read its request.
type neverReads struct{ *answer }

func (neverReads) Head(l7.Waker) (*l7.ResponseHead, error) { return nil, l7.ErrPending }

// distantProxies is a pool and a server that are a round trip apart, on a fake clock and with unlimited bandwidth.
type distantProxies struct {
	t     *testing.T
	pool  *http2.Pool
	dials atomic.Int32
}

func newDistantProxies(t *testing.T, rtt time.Duration, caller, destination *sock.MemoryBudget) *distantProxies {
	t.Helper()

	cfg := http2.ServerConfig{Mesh: true, Bounds: http2.Limits{Streams: 128, Budget: destination}}
	cfg.Handler = l7test.Handler(func(ex *l7.Exchange) l7.Response {
		switch string(ex.Request.Path) {
		case "/stall":
			return neverReads{text("")}
		case "/download":
			return text(strings.Repeat("x", 4*mebibyte))
		default:
			return &counting{answer: text(""), body: ex.Body}
		}
	})
	server := http2.NewServer(cfg)

	p := &distantProxies{t: t}
	dial := func(context.Context) (net.Conn, error) {
		p.dials.Add(1)
		near, far := distant(rtt/2, false)
		go func() { _ = server.NewConn(far, l7.ConnInfo{}).Serve(t.Context()) }() //nolint:contextcheck // the server outlives the dial
		return near, nil
	}
	p.pool = http2.NewPool(http2.PoolConfig{PoolConfig: l7.PoolConfig{Dial: dial}, HTTP2: http2.Limits{Budget: caller}})
	t.Cleanup(func() { time.Sleep(time.Minute) }) // lets the connections close

	return p
}

func (p *distantProxies) post(path string, hasAlternative bool) (l7.Call, *zeroBody) {
	body := &zeroBody{size: 4 * mebibyte}
	ex := newExchange("POST "+path, nil)
	ex.Body, ex.Request.Length, ex.AwaitReady = body, -1, hasAlternative

	return p.pool.Forward(ex), body
}

func (p *distantProxies) upload() time.Duration {
	start := time.Now()
	call, body := p.post("/", false)
	if got := pull(call, false); got.Body != strconv.Itoa(body.size) {
		p.t.Errorf("the upload got %+v", got)
	}

	return time.Since(start)
}

func (p *distantProxies) download() time.Duration {
	start := time.Now()
	if got := pull(p.pool.Forward(newExchange("GET /download", nil)), false); len(got.Body) != 4*mebibyte {
		p.t.Errorf("the download got %d bytes: %s", len(got.Body), got.Reason)
	}

	return time.Since(start)
}

// stall starts n uploads that are never read. It returns the bytes that they sent, and a function that ends them.
func (p *distantProxies) stall(n int, hasAlternative bool) (sent int64, end func()) {
	calls, bodies := make([]l7.Call, n), make([]*zeroBody, n)
	for i := range n {
		calls[i], bodies[i] = p.post("/stall", hasAlternative)
		_, _ = calls[i].Head(l7.DontWait{})
	}

	time.Sleep(2 * time.Second)
	for _, body := range bodies {
		sent += body.read.Load()
	}

	return sent, func() {
		for _, call := range calls {
			call.Close()
		}
		time.Sleep(time.Second)
	}
}

func TestWindowsFollowThePath(t *testing.T) {
	t.Parallel()

	rtts := []time.Duration{50 * time.Millisecond, 280 * time.Millisecond}
	for _, rtt := range check.Quick(rtts[:1], rtts) {
		for name, transfer := range map[string]func(*distantProxies) time.Duration{
			"upload": (*distantProxies).upload, "download": (*distantProxies).download,
		} {
			synctest.Test(t, func(t *testing.T) {
				p := newDistantProxies(t, rtt, new(sock.MemoryBudget), new(sock.MemoryBudget))

				// TCP's slow start would take longer than the first transfer does here.
				first, second := transfer(p), transfer(p)
				if first > 3*rtt || second > rtt {
					t.Errorf("at %s, the first %s took %s and the second %s, want 3 round trips and 1", rtt, name, first, second)
				}
			})
		}
	}
}

func TestStalledWideStreamsBlockNoOthers(t *testing.T) {
	t.Parallel()

	synctest.Test(t, func(t *testing.T) {
		const rtt = 8 * time.Millisecond
		budget := new(sock.MemoryBudget)
		p := newDistantProxies(t, rtt, new(sock.MemoryBudget), budget)
		p.upload()
		before := p.upload()

		sent, end := p.stall(100, false)
		if sent < 16*mebibyte || sent > 32*mebibyte {
			t.Errorf("stalled streams sent %d MiB, want about half of the connection's 48 MiB", sent/mebibyte)
		}
		if took := p.upload(); took > 12*rtt {
			t.Errorf("next to stalled streams, an upload took %s", took)
		}

		end()
		p.upload() // as above, the first upload widens the window
		if after := p.upload(); after > before {
			t.Errorf("after the stalled streams ended, an upload took %s, want %s", after, before)
		}
		if used := budget.Used(); used != 0 {
			t.Errorf("%d bytes of the budget are still in use", used)
		}
	})
}

func TestWindowsStayNarrow(t *testing.T) {
	t.Parallel()

	const far = 50 * time.Millisecond
	for name, row := range map[string]struct {
		rtt            time.Duration
		caller         *sock.MemoryBudget
		limit          int64
		hasAlternative bool
	}{
		"on a LAN":                       {rtt: time.Millisecond, caller: new(sock.MemoryBudget)},
		"without memory":                 {rtt: far, caller: new(sock.MemoryBudget), limit: 1},
		"for a caller without a budget":  {rtt: far},
		"for a body that may be retried": {rtt: far, caller: new(sock.MemoryBudget), hasAlternative: true},
	} {
		synctest.Test(t, func(t *testing.T) {
			budget := new(sock.MemoryBudget)
			budget.SetLimit(row.limit)
			p := newDistantProxies(t, row.rtt, row.caller, budget)

			call, _ := p.post("/", row.hasAlternative)
			if got := pull(call, false); got.Status != 200 {
				t.Errorf("%s: the upload got %+v", name, got)
			}

			sent, end := p.stall(1, row.hasAlternative)
			defer end()

			const readAhead = 1 << 10
			if sent > l7.MaxReplay+readAhead {
				t.Errorf("%s: %d bytes of an unread body were sent", name, sent)
			}
		})
	}
}

func TestBulkStreamsSpreadOverConnections(t *testing.T) {
	t.Parallel()

	for rtt, want := range map[time.Duration]int32{time.Millisecond: 1, 50 * time.Millisecond: 3} {
		synctest.Test(t, func(t *testing.T) {
			p := newDistantProxies(t, rtt, new(sock.MemoryBudget), new(sock.MemoryBudget))
			for range 3 {
				var uploads sync.WaitGroup
				for range 3 {
					uploads.Go(func() { p.upload() })
				}
				uploads.Wait()
				synctest.Wait()
			}

			if got := p.dials.Load(); got != want {
				t.Errorf("at %s, three concurrent uploads got %d connections, want %d", rtt, got, want)
			}
		})
	}
}
