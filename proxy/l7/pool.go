package l7

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/meshd/meshd/proxy/sock"
)

// Pool is an [Upstream] over HTTP/1.1: the connections to one endpoint, kept between
// exchanges. It is safe for concurrent use.
type Pool struct {
	cfg      PoolConfig
	requests sync.Pool // of *clientRequest

	mu     sync.Mutex
	idle   []idleConn  // the last one was used last
	timer  *time.Timer // closes what is unused for too long; nil if none is kept
	closed bool
}

// idleConn is a connection that no exchange uses. It holds no buffer.
type idleConn struct {
	*sock.DeadlineConn
	since int64
}

// NewPool returns a Pool without connections. It panics without Dial.
func NewPool(cfg PoolConfig) *Pool {
	if cfg.Dial == nil {
		panic("l7: NewPool without Dial")
	}
	return &Pool{cfg: cfg.WithDefaults()}
}

// Forward returns the endpoint's response, which is still to come; see [Response.Head].
func (p *Pool) Forward(ex *Exchange) Call {
	r, ok := p.requests.Get().(*clientRequest)
	if !ok {
		r = newClientRequest(p)
	}
	r.start(ex)
	return r
}

// Idle returns how many unused connections are kept.
func (p *Pool) Idle() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return len(p.idle)
}

// CloseIdle closes the unused connections, and each of the others after its exchange. The
// pool can still be used, with a new connection per exchange.
func (p *Pool) CloseIdle() {
	p.mu.Lock()
	idle := p.idle
	p.idle, p.closed = nil, true
	if p.timer != nil {
		p.timer.Stop()
		p.timer = nil
	}
	p.mu.Unlock()
	for _, c := range idle {
		c.Close()
	}
}

// pop returns the connection that was used last, or nil. It may have been closed by the
// endpoint.
func (p *Pool) pop() *sock.DeadlineConn {
	p.mu.Lock()
	defer p.mu.Unlock()
	n := len(p.idle)
	if n == 0 {
		return nil
	}
	c := p.idle[n-1].DeadlineConn
	p.idle[n-1] = idleConn{}
	p.idle = p.idle[:n-1]
	return c
}

// push keeps c for a later exchange, or closes it.
func (p *Pool) push(c *sock.DeadlineConn) {
	now := sock.Nanotime()
	p.mu.Lock()
	full := p.closed || len(p.idle) >= p.cfg.MaxIdle
	if !full {
		p.idle = append(p.idle, idleConn{c, now})
		if p.timer == nil && p.cfg.IdleTimeout > 0 {
			p.timer = time.AfterFunc(p.cfg.IdleTimeout, p.closeExpired)
		}
	}
	p.mu.Unlock()
	if full {
		c.Close()
	}
}

// closeExpired is called by the timer.
func (p *Pool) closeExpired() {
	now := sock.Nanotime()
	p.mu.Lock()
	n := 0
	for n < len(p.idle) && now-p.idle[n].since >= int64(p.cfg.IdleTimeout) {
		n++
	}
	expired := slices.Clone(p.idle[:n])
	p.idle = slices.Delete(p.idle, 0, n)
	switch {
	case p.timer == nil:
	case len(p.idle) == 0:
		p.timer = nil
	default:
		p.timer.Reset(time.Duration(p.idle[0].since + int64(p.cfg.IdleTimeout) - now))
	}
	p.mu.Unlock()
	for _, c := range expired {
		c.Close()
	}
}

// dial opens a connection.
func (p *Pool) dial(ctx context.Context) (*sock.DeadlineConn, error) {
	if p.cfg.ConnectTimeout > 0 {
		limited, cancel := context.WithTimeout(ctx, p.cfg.ConnectTimeout)
		defer cancel()
		ctx = limited
	}
	nc, err := p.cfg.Dial(ctx)
	if err != nil {
		return nil, err
	}
	return sock.NewDeadlineConn(nc), nil
}
