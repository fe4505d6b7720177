package l7

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/proxy/internal/waitq"
	"github.com/meshd/meshd/proxy/multiplex"
	"github.com/meshd/meshd/proxy/sock"
)

// Pool is an [Upstream] over HTTP/1.1: the connections to one endpoint, kept between
// exchanges. It is safe for concurrent use.
type Pool struct {
	cfg      PoolConfig
	requests sync.Pool // of *clientRequest
	// serverExpires is set once the endpoint has announced a keep-alive timeout, or closed a connection that was in the pool.
	serverExpires atomic.Bool
	// These hold the exchanges whose dials are queued. Those in awaitingAny can also use a channel.
	awaitingConn, awaitingAny waitq.Queue

	mu     sync.Mutex
	idle   []idleConn  // most recently used last
	timer  *time.Timer // closes expired idle connections; nil if there are none
	closed bool
}

// idleConn is a connection that no exchange uses. It holds no buffer.
type idleConn struct {
	*sock.DeadlineConn
	since int64
	// owner, if not nil, has authenticated this connection, and is the only client that may use it.
	owner *ServerConn
}

// NewPool returns an empty Pool. It panics if cfg.Dial is nil.
func NewPool(cfg PoolConfig) *Pool {
	if cfg.Dial == nil {
		panic("l7: NewPool without Dial")
	}
	return &Pool{cfg: cfg.WithDefaults()}
}

// Forward returns the endpoint's pending response; see [Response.Head].
func (p *Pool) Forward(ex *Exchange) Call {
	r, ok := p.requests.Get().(*clientRequest)
	if !ok {
		r = newClientRequest(p)
	}
	r.start(ex)
	return r
}

// Idle returns the number of idle connections.
func (p *Pool) Idle() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return len(p.idle)
}

// CloseIdle closes idle connections now, and the others after their exchanges. The pool remains usable, with a new connection per exchange.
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

// popPrivate returns the connection reserved for owner, or nil. owner may be nil.
func (p *Pool) popPrivate(owner *ServerConn) *sock.DeadlineConn {
	if owner == nil || !owner.owns.Load() {
		return nil
	}
	return p.take(owner).DeadlineConn
}

// take removes and returns owner's most recently used connection, or the zero value. The endpoint may have closed it.
func (p *Pool) take(owner *ServerConn) idleConn {
	p.mu.Lock()
	defer p.mu.Unlock()
	for i, c := range slices.Backward(p.idle) {
		if c.owner == owner {
			p.idle = slices.Delete(p.idle, i, i+1)
			return c
		}
	}
	return idleConn{}
}

// push keeps c for a later exchange of owner, or of any client if owner is nil. since is when c was last
// used, in [sock.Nanotime]. If the pool is full, push evicts the least recently used connection.
func (p *Pool) push(c *sock.DeadlineConn, owner *ServerConn, since int64) {
	if owner != nil {
		owner.trackPrivatePool(p)
	}
	surplus := c
	p.mu.Lock()
	if !p.closed && p.cfg.MaxIdle > 0 {
		surplus = nil
		if len(p.idle) >= p.cfg.MaxIdle {
			surplus = p.idle[0].DeadlineConn
			p.idle = slices.Delete(p.idle, 0, 1)
		}
		p.idle = append(p.idle, idleConn{c, since, owner})
		if p.timer == nil && p.cfg.IdleTimeout > 0 {
			p.timer = time.AfterFunc(p.cfg.IdleTimeout, p.closeExpired)
		}
	}
	p.mu.Unlock()
	if surplus != nil {
		surplus.Close()
	}

	if owner == nil && surplus != c && !p.awaitingConn.Serve() {
		p.awaitingAny.Serve()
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
	if channel, ok := nc.(*multiplex.Channel); ok {
		return channel.Conn(), nil
	}
	return sock.NewDeadlineConn(nc), nil
}
