package http2

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/sock"
)

// PoolConfig configures the connections to one endpoint. Zero values use the defaults, and a negative duration means no limit.
type PoolConfig struct {
	// PoolConfig is the same as for HTTP/1. Connections from Dial must speak HTTP/2 from the first byte. ConnectTimeout also
	// limits how long an exchange waits for a stream when all connections are full. MaxIdle is not used.
	l7.PoolConfig

	// PingAfter is how long a connection may be silent after its newest request before a PING is sent. A connection that has
	// been idle this long is pinged along with its next request. The default is 15 s. Use it only for other
	// proxies: gRPC servers close connections that ping more often than every 5 minutes.
	PingAfter time.Duration
	// PingTimeout is how long a PING may go unanswered before the connection gets no new exchanges. Those in progress continue. The
	// default is 5 s.
	PingTimeout time.Duration
	// MaxConns limits the number of connections. The default is 1024. A new one is opened when the existing ones have reached their stream limits.
	MaxConns int
	// MaxWaiting limits the exchanges waiting for a connection or a stream. The default is 1,000,000. Any more fail with Overload.
	MaxWaiting int
	// HTTP2 holds the remaining limits on the upstream. Streams is the number of exchanges per connection, if the upstream allows that many,
	// and defaults to 256. Window is raised if necessary, so that streams with stalled clients can't block the others.
	HTTP2 Limits
	// HTTP1 is set if the upstream is another proxy and the exchanges come from HTTP/1 clients, which must see the same as they would over HTTP/1.
	HTTP1 bool
	// Counters, if not nil, counts limit violations.
	Counters *Counters
}

// Pool is an HTTP/2 [l7.Upstream]: it multiplexes many exchanges over a few connections to one endpoint. It is safe for concurrent
// use.
//
// It retries a request in the same cases as l7.Pool, and also when the remote side reports that it did not process the request,
// provided that the part of the body already read is small enough to buffer.
type Pool struct {
	cfg       PoolConfig
	streams   sync.Pool // of *clientStream
	usesNagle atomic.Bool
	trace     l7.DialTrace

	mu      sync.Mutex
	conns   []*clientConn // connections that accept exchanges; the first with room is used
	dialing bool
	queue   []*clientStream // exchanges waiting for a connection or a stream, oldest first
	timer   *time.Timer     // fails exchanges that wait too long; nil until needed
	closed  bool
	// initialStreams is a new connection's stream limit until its SETTINGS arrive. It follows the endpoint's last announcement.
	initialStreams int
	spreadDials    int // connections still to open; see pool_spread.go
}

// NewPool returns an empty Pool. It panics if cfg.Dial is nil.
func NewPool(cfg PoolConfig) *Pool {
	if cfg.Dial == nil {
		panic("http2: NewPool without Dial")
	}
	cfg.PoolConfig = cfg.PoolConfig.WithDefaults()
	l7.SetDefault(&cfg.PingAfter, 15*time.Second)
	l7.SetDefault(&cfg.PingTimeout, 5*time.Second)
	cfg.MaxConns = cmp.Or(cfg.MaxConns, 1024)
	cfg.MaxWaiting = cmp.Or(cfg.MaxWaiting, 1_000_000)
	cfg.HTTP2.Streams = cmp.Or(cfg.HTTP2.Streams, 256)
	if cfg.Counters == nil {
		cfg.Counters = &Counters{}
	}
	cfg.HTTP2 = cfg.HTTP2.WithDefaults()
	cfg.HTTP2.Window = max(cfg.HTTP2.Window, min(cfg.HTTP2.Streams*streamWindow, maxWindow))
	return &Pool{cfg: cfg, initialStreams: min(cfg.HTTP2.Streams, defaultStreams)}
}

// Forward returns the endpoint's pending response; see [l7.Response].
func (p *Pool) Forward(ex *l7.Exchange) l7.Call {
	x, ok := p.streams.Get().(*clientStream)
	if !ok {
		x = &clientStream{pool: p, woken: make(chan struct{}, 1)}
	}
	x.start(ex)
	return x
}

// Idle returns the number of open connections without exchanges.
func (p *Pool) Idle() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	n := 0
	for _, uc := range p.conns {
		if uc.active == 0 {
			n++
		}
	}
	return n
}

// CloseIdle closes idle connections now, and the others once they become idle. The
// pool remains usable, but new connections also close when idle.
func (p *Pool) CloseIdle() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.closed = true
	for _, uc := range p.conns {
		if uc.active == 0 {
			uc.nc.Interrupt()
		}
	}
}

// assign gives x a stream, now or later.
func (p *Pool) assign(x *clientStream) {
	p.mu.Lock()
	var uc *clientConn
	if len(p.queue) == 0 {
		uc = p.connWithRoom()
	}
	switch {
	case uc != nil:
		ok := p.give(x, uc)
		p.mu.Unlock()
		if !ok {
			x.failUnassigned(errClosed)
		}
	case len(p.queue) >= p.cfg.MaxWaiting:
		p.mu.Unlock()
		x.failUnassigned(errWaiting)
	default:
		x.queuedAt = sock.Nanotime()
		p.queue = append(p.queue, x)
		x.limitWait()
		p.unlockAndAssign()
	}
}

// connWithRoom returns the first connection with room for another exchange, or nil. Preferring the
// first lets later connections go idle, and lets many streams share a write.
func (p *Pool) connWithRoom() *clientConn {
	for _, uc := range p.conns {
		if !uc.full() && !uc.suspect() {
			return p.leastBusy(uc)
		}
	}
	return nil
}

// give assigns x to uc. It returns false if x has already ended.
func (p *Pool) give(x *clientStream, uc *clientConn) bool {
	if !x.attach(uc) {
		return false
	}
	if uc.active == 0 && p.cfg.PingAfter > 0 {
		if now := sock.Nanotime(); now-uc.idleSince > int64(p.cfg.PingAfter) {
			uc.sendPing(now)
		}
	}
	uc.active++
	return true
}

// assignQueued gives streams to the exchanges that wait for one.
func (p *Pool) assignQueued() {
	p.mu.Lock()
	p.unlockAndAssign()
}

// unlockAndAssign is assignQueued with p.mu held. It releases the lock.
func (p *Pool) unlockAndAssign() {
	var over []*clientStream
	for len(p.queue) > 0 {
		uc := p.connWithRoom()
		if uc == nil {
			break
		}
		x := p.queue[0]
		p.queue[0] = nil
		p.queue = p.queue[1:]
		if !p.give(x, uc) {
			over = append(over, x)
		}
	}
	p.grow()
	p.dialSpread()
	p.mu.Unlock()
	for _, x := range over {
		x.failUnassigned(errClosed)
	}
}

// grow opens a connection if there is a queue, or makes sure that the queue has a time limit. p.mu
// must be held.
func (p *Pool) grow() {
	switch {
	case len(p.queue) == 0 || p.dialing:
	case len(p.conns) < p.cfg.MaxConns || p.retireSuspect():
		p.dialing = true
		go p.dial()
	case p.cfg.ConnectTimeout <= 0:
	case p.timer == nil:
		p.timer = time.AfterFunc(p.cfg.ConnectTimeout, p.failExpired)
	default:
		p.timer.Reset(time.Duration(max(0, p.queue[0].queuedAt+int64(p.cfg.ConnectTimeout)-sock.Nanotime())))
	}
}

// failExpired is the timer's callback. It fails the exchanges that have waited too long.
func (p *Pool) failExpired() {
	p.mu.Lock()
	now, n := sock.Nanotime(), 0
	if len(p.conns) >= p.cfg.MaxConns && !p.dialing {
		for n < len(p.queue) && now-p.queue[n].queuedAt >= int64(p.cfg.ConnectTimeout) {
			n++
		}
	}
	expired := slices.Clone(p.queue[:n])
	p.queue = slices.Delete(p.queue, 0, n)
	p.grow()
	p.mu.Unlock()
	for _, x := range expired {
		x.failUnassigned(errWaitedLong)
	}
}

// dial opens a connection and serves it. If dialing fails, all queued exchanges fail.
func (p *Pool) dial() {
	ctx, cancel := context.Background(), context.CancelFunc(func() {})
	if p.cfg.ConnectTimeout > 0 {
		ctx, cancel = context.WithTimeout(ctx, p.cfg.ConnectTimeout)
	}
	nc, err := p.cfg.Dial(p.trace.Context(ctx))
	cancel()
	p.noteDialed()
	if err != nil {
		p.assignQueued() // a suspect connection may have recovered
		p.mu.Lock()
		p.dialing = false
		failed := p.queue
		p.queue = nil
		p.mu.Unlock()
		e := &l7.Error{Reason: l7.ConnectFailed, Err: l7.NoEOF(err)}
		for _, x := range failed {
			x.failUnassigned(e)
		}
		return
	}
	uc := newClientConn(p, nc)
	p.mu.Lock()
	p.dialing = false
	uc.most = p.initialStreams
	p.conns = append(p.conns, uc)
	p.unlockAndAssign()
	uc.serve()
}

// noteDialed records the dial timings on the queued exchanges.
func (p *Pool) noteDialed() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, x := range p.queue {
		x.mu.Lock()
		x.dialed = p.trace.Since(x.queuedAt)
		x.mu.Unlock()
	}
}

// giveUp fails the exchange with this generation if it is still queued.
func (p *Pool) giveUp(x *clientStream, generation uint64) {
	p.mu.Lock()
	x.mu.Lock()
	i := slices.Index(p.queue, x)
	waits := i >= 0 && x.generation == generation
	if waits {
		p.queue = slices.Delete(p.queue, i, i+1)
		x.dialed = p.trace.Since(x.queuedAt)
	}
	x.mu.Unlock()
	p.mu.Unlock()
	if waits {
		x.failUnassigned(errDeadline)
	}
}

// unqueue removes x from the queue, if it is there for the exchange of this generation.
func (p *Pool) unqueue(x *clientStream, generation uint64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.generation != generation {
		return
	}
	if i := slices.Index(p.queue, x); i >= 0 {
		p.queue = slices.Delete(p.queue, i, i+1)
		x.inUse = false
		if p.dialing {
			x.dialed = p.trace.Since(x.queuedAt)
		}
	}
}

// leave is called when an exchange has left its connection.
func (p *Pool) leave(uc *clientConn) {
	p.mu.Lock()
	p.planSpread(uc)
	uc.active--
	if uc.active == 0 {
		uc.idleSince = sock.Nanotime()
		if uc.retiring || p.closed {
			uc.nc.Interrupt()
		}
	}
	p.unlockAndAssign()
}

// retire makes sure that uc gets no more exchanges.
func (p *Pool) retire(uc *clientConn) {
	p.mu.Lock()
	p.retireLocked(uc)
	if uc.active == 0 {
		uc.nc.Interrupt()
	}
	p.unlockAndAssign()
}

func (p *Pool) retireLocked(uc *clientConn) {
	uc.retiring = true
	if i := slices.Index(p.conns, uc); i >= 0 {
		p.conns = slices.Delete(p.conns, i, i+1)
	}
}
