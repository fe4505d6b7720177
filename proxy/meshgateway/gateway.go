package meshgateway

import (
	"cmp"
	"context"
	"crypto/tls"
	"log/slog"
	"maps"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/dial"
	"github.com/meshd/meshd/proxy/internal/liveness"
	"github.com/meshd/meshd/proxy/sock"
	"github.com/meshd/meshd/proxy/tlsrecord"
)

const (
	// pingInterval is the longest silence on an idle link, and linkTimeout is how long a response may take.
	pingInterval = time.Second
	linkTimeout  = 3 * time.Second
	// OpenTimeout is how long a connection waits for a link while the peer mesh's gateways are responsive.
	OpenTimeout = 2 * linkTimeout
	// StallTimeout is the shortest time after which a gateway closes a connection whose setup has stalled.
	StallTimeout = linkTimeout
)

// Gateway is the component that lets a proxy act as a mesh gateway. It is idle unless the plan has a proxy.Link. Its methods are safe
// for concurrent use.
type Gateway struct {
	log      *slog.Logger
	near     *dial.Dialer
	far      *dial.Dialer
	metrics  meters
	liveness *liveness.Monitor
	plan     atomic.Pointer[plan]
	changed  chan struct{}
	tasks    sync.WaitGroup

	mu       sync.Mutex       // also guards each peer, dialer and link
	peers    map[string]*peer // by trust domain
	draining bool
	// closeFrom and closeUntil are the window of CloseBetween, or zero.
	closeFrom, closeUntil time.Time
}

// plan is the part of the proxy's plan that the gateway uses. It is immutable.
type plan struct {
	trustDomain string
	bundle      ca.Bundle
	leaf        func(spiffe.ID) (*tls.Certificate, error)
	targets     map[Target]exported
	links       int // limit per peer mesh

	unreachableTimeout time.Duration
}

type exported struct {
	address string
	to      []string
	stale   bool
}

// peer is the run-time state of a proxy.Peer.
type peer struct {
	name        string
	own, theirs spiffe.ID
	node        string
	free        chan *link // idle links offer themselves here, which rotates among the remote gateways
	waiting     atomic.Int32
	taken       atomic.Uint64 // how many links have been taken from free

	instance    string        // this gateway's ID
	closeWithin time.Duration // set while a drain closes sessions
	takeover    takeover

	closed    bool // it accepts no new links
	linked    bool // it has had a link
	links     map[*link]struct{}
	dialers   map[string]*dialer
	giveUp    chan struct{} // see wakeWaiters
	gateways  int           // number of remote gateways with idle links
	heard     time.Time
	roundTrip time.Duration
	down      bool   // the state last logged
	failure   string // error from the last dial
}

// New returns a gateway that uses near to connect to the proxies in its own mesh.
func New(log *slog.Logger, registerer prometheus.Registerer, near *dial.Dialer) *Gateway {
	g := &Gateway{log: log, near: near, far: &dial.Dialer{Log: log, Timeout: linkTimeout}, changed: make(chan struct{}, 1), peers: map[string]*peer{}}
	g.plan.Store(&plan{})
	g.liveness = liveness.NewMonitor(liveness.Connect)
	g.metrics = newMeters(registerer)
	return g
}

// Apply activates a valid plan, and closes whatever it no longer allows. The connection limit is divided among the peer meshes.
func (g *Gateway) Apply(cfg proxy.Config, leaf func(spiffe.ID) (*tls.Certificate, error), connections int) {
	next := &plan{trustDomain: cfg.TrustDomain, bundle: cfg.Bundle, leaf: leaf, targets: map[Target]exported{}, links: connections / max(len(cfg.Peers), 1)}
	next.unreachableTimeout = cfg.Limits.UnreachableTimeout.Std()
	for _, e := range cfg.Exports {
		for _, at := range e.Endpoints {
			next.targets[Target{cfg.TrustDomain, at.Node, at.ServerName}] = exported{address: at.Address, to: e.To, stale: at.Tier > 0}
		}
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	g.plan.Store(next)
	for domain, p := range g.peers {
		if spec := cfg.Peer(domain); spec == nil || spec.Link == nil || spec.Name != p.name || spec.Gateway != p.own || spec.Link.Gateway != p.theirs {
			p.closed = true
			p.cut(func(*link) bool { return true })
			delete(g.peers, domain)
			g.metrics.forget(p.name)
		}
	}
	for _, spec := range cfg.Peers {
		if spec.Link != nil {
			g.update(spec, cfg.Bundle, cfg.Drains)
		}
	}
	g.wake()
}

func (g *Gateway) update(spec proxy.Peer, bundle ca.Bundle, drains []proxy.Drain) {
	p := g.peers[spec.TrustDomain]
	if p == nil {
		p = &peer{
			name: spec.Name, own: spec.Gateway, theirs: spec.Link.Gateway, node: spec.Link.Node,
			free: make(chan *link), giveUp: make(chan struct{}), links: map[*link]struct{}{}, heard: time.Now(),
		}
		g.peers[spec.TrustDomain] = p
	}
	dialers := map[string]*dialer{}
	for _, address := range spec.Link.Dial {
		dialers[address] = cmp.Or(p.dialers[address], &dialer{address: address, down: true})
	}
	p.instance = spec.Link.Instance
	p.closeWithin = closeSessionsWithin(spec, drains)
	p.takeover.update(spec, time.Now())
	p.dialers, p.closed = dialers, g.draining || spec.Link.Drained
	p.down = p.down || p.closed // after it reopens, callers use other gateways until it has a link
	// A root change closes no busy link here: the proxies at each end verify their own certificates.
	p.cut(func(l *link) bool {
		outdated := p.closed || l.roots != bundle.Hash(spec.TrustDomain) || l.dialer != nil && dialers[l.dialer.address] != l.dialer
		return !l.busy && outdated || bundle.IsRevokedIn(spec.TrustDomain, l.key)
	})
}

// cut resets the selected links and the connections on them. mu must be held.
func (p *peer) cut(which func(*link) bool) {
	if p.closed {
		p.wakeWaiters()
	}
	for l := range p.links {
		if which(l) {
			l.cancel()
		}
	}
}

func (g *Gateway) wake() {
	select {
	case g.changed <- struct{}{}:
	default:
	}
}

// Run keeps links open until ctx ends.
func (g *Gateway) Run(ctx context.Context) {
	defer g.liveness.Wait()
	defer g.far.Wait()
	defer g.tasks.Wait()
	var swept time.Time
	for ctx.Err() == nil {
		var again <-chan time.Time
		g.mu.Lock()
		now := time.Now()
		if now.Sub(swept) >= pingInterval {
			swept = now
		}
		pause := firstPause
		if g.draining { // it dials no more links
			pause = pingInterval
		}
		for _, p := range g.peers {
			if again = time.After(pause); swept.Equal(now) {
				g.sweep(ctx, p, now)
			}
			for _, d := range p.dialers {
				g.refill(ctx, p, d, now)
			}
		}
		g.mu.Unlock()
		select {
		case <-ctx.Done():
		case <-g.changed:
		case <-again:
		}
	}
}

// sweep closes lost links, and updates the metrics and the log. mu must be held.
func (g *Gateway) sweep(ctx context.Context, p *peer, now time.Time) {
	heard, busy := map[string]time.Time{}, 0
	for l := range p.links {
		if l.busy {
			busy++
		} else if l.heard.After(heard[l.node]) {
			heard[l.node] = l.heard
		}
	}
	p.cut(func(l *link) bool {
		if l.busy {
			return l.closeDue(now) || l.shutdownDue(now) || l.lost(now, g.plan.Load(), heard)
		}

		return now.After(l.until)
	})
	g.metrics.gateways.WithLabelValues(p.name).Set(float64(len(heard)))
	g.metrics.open.WithLabelValues(p.name).Set(float64(busy))
	g.metrics.roundTrip.WithLabelValues(p.name).Set(p.roundTrip.Seconds())
	p.gateways = len(heard)
	if p.takeover.pending(now) {
		p.redial()
	}
	was := p.down
	if p.down = p.closed || p.silent(now); p.down && !was && !p.closed {
		p.wakeWaiters()
		g.log.WarnContext(ctx, "no link to the peer mesh's gateways", slog.String("peer", p.name), slog.String("error", p.cause()))
	} else if was && !p.down {
		g.log.InfoContext(ctx, "link to the peer mesh is up", slog.String("peer", p.name))
	}
}

func (p *peer) silent(now time.Time) bool { return now.Sub(p.heard) > linkTimeout }

func (p *peer) cause() string { return cmp.Or(p.failure, "none of its gateways has connected") }

// An Outage describes a peer mesh to which the gateway has no link.
type Outage struct {
	Gateway     spiffe.ID
	Peer, Cause string
}

// Outages returns all current outages.
func (g *Gateway) Outages() (all []Outage) {
	g.mu.Lock()
	defer g.mu.Unlock()
	for _, domain := range slices.Sorted(maps.Keys(g.peers)) {
		if p := g.peers[domain]; p.down && !p.closed {
			all = append(all, Outage{p.own, p.name, p.cause()})
		}
	}
	return all
}

// Drain stops accepting connections, and returns when those on the links that it dialed have finished.
func (g *Gateway) Drain() {
	g.mu.Lock()
	g.draining = true
	for _, p := range g.peers {
		p.closed = true
		p.cut(func(l *link) bool { return !l.busy })
	}
	g.mu.Unlock()
	g.tasks.Wait()
}

// TLS returns the configuration for one incoming connection to the gateway with the identity own.
func (g *Gateway) TLS(own spiffe.ID) *tls.Config {
	plan := g.plan.Load()
	return ca.ServerConfig(ca.ServerOptions{
		Leaf:   func(string) (*tls.Certificate, error) { return plan.leaf(own) },
		Bundle: func() ca.Bundle { return plan.bundle },
		ALPN:   []string{alpnCaller, alpnLink},
		Accept: func(id spiffe.ID) error {
			if p := g.peer(own, id.TrustDomain); p != nil {
				return ca.Expect(p.theirs)(id)
			}
			return ca.ExpectKind(own.TrustDomain, spiffe.KindService)(id)
		},
	})
}

func (g *Gateway) peer(own spiffe.ID, trustDomain string) *peer {
	g.mu.Lock()
	defer g.mu.Unlock()
	if p := g.peers[trustDomain]; p != nil && p.own == own {
		return p
	}
	return nil
}

// Serve serves a connection that has completed a handshake with TLS(own), until it ends or ctx is done, and then closes it.
func (g *Gateway) Serve(ctx context.Context, own spiffe.ID, socket *sock.Conn, conn *tlsrecord.Conn, cs tls.ConnectionState) {
	defer func() { _ = socket.Close() }()
	defer context.AfterFunc(ctx, func() { sock.Reset(socket) })()
	id, _ := ca.PeerID(cs) // the zero ID matches nothing
	first, err := receive(conn, linkTimeout)
	switch p := g.peer(own, id.TrustDomain); {
	case err != nil:
	case cs.NegotiatedProtocol == alpnCaller && id.TrustDomain == own.TrustDomain:
		g.relay(ctx, g.peer(own, first.Target.TrustDomain), socket, conn, id, first)
	case cs.NegotiatedProtocol == alpnLink && p != nil && id == p.theirs:
		l := &link{gateway: g, peer: p, socket: socket, conn: conn, node: first.Node, opens: !first.Opens}
		_ = l.run(ctx, cs) // the dialing side reports link failures
	}
}

// relay forwards a connection from a proxy in this mesh.
func (g *Gateway) relay(ctx context.Context, p *peer, socket *sock.Conn, conn *tlsrecord.Conn, caller spiffe.ID, request message) {
	if p == nil {
		_ = send(conn, message{Result: noLink})
		return
	}
	l, outcome := g.openFor(ctx, socket, p, request)
	if l != nil {
		defer close(l.returned)
	}
	g.metrics.connections.WithLabelValues(p.name, "outbound", string(outcome.Result)).Inc()
	if send(conn, outcome) == nil && outcome.Result == carried {
		l.splice(socket, caller, Target{})
	}
}

// openFor is like open, but stops waiting when the caller disconnects. Most callers give up long before the gateway
// does. During a shortage, they would otherwise use up the links of the callers that are still waiting.
func (g *Gateway) openFor(ctx context.Context, caller net.Conn, p *peer, request message) (*link, message) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	_ = caller.SetReadDeadline(time.Time{})

	var watcher sync.WaitGroup
	watcher.Go(func() {
		_, _ = caller.Read(make([]byte, 1)) // a caller sends nothing until it has the response
		cancel()
	})

	l, outcome := g.open(ctx, p, request)
	if outcome.Result == noLink && ctx.Err() != nil {
		outcome = message{Result: abandoned}
	}

	_ = caller.SetReadDeadline(time.Now())
	watcher.Wait()

	return l, outcome
}

// open requests the target on one link after another. Retrying is safe, because none of the caller's data has been read.
func (g *Gateway) open(ctx context.Context, p *peer, request message) (*link, message) {
	ctx, cancel := context.WithTimeout(ctx, OpenTimeout)
	defer cancel()
	for first := true; ctx.Err() == nil; first = false {
		g.mu.Lock()
		now := time.Now()
		closed, giveUp, timeout := p.closed, p.giveUp, linkTimeout
		down := p.down && p.silent(now) && !p.takeover.pending(now)
		referral := p.referralTimer(request)
		if first && p.gateways > 1 { // otherwise, a short timeout only wastes a busy gateway's links
			timeout = min(pingInterval+4*p.roundTrip, linkTimeout)
		}
		g.mu.Unlock()
		if closed {
			return nil, message{Result: draining}
		} else if down {
			break
		}

		taken := p.taken.Load()
		l, expired := p.take(ctx, giveUp, referral)
		if expired && p.taken.Load() == taken {
			return nil, message{Result: referred}
		}
		if l == nil {
			continue
		}

		if outcome, err := l.open(request.Target, timeout); err == nil {
			return l, outcome
		}
		close(l.returned)
	}

	g.mu.Lock()
	defer g.mu.Unlock()

	return nil, message{Result: noLink, TimedOut: p.mayRecover()}
}

// take returns an idle link, or nil and whether referral has expired. Waiters are served in FIFO order.
func (p *peer) take(ctx context.Context, giveUp <-chan struct{}, referral <-chan time.Time) (l *link, expired bool) {
	p.waiting.Add(1)
	defer p.waiting.Add(-1)
	select {
	case l = <-p.free:
		p.taken.Add(1)
	case <-referral:
		expired = true
	case <-giveUp:
	case <-ctx.Done():
	}
	return l, expired
}

// wakeWaiters wakes all goroutines that are waiting for a link. mu must be held.
func (p *peer) wakeWaiters() {
	close(p.giveUp)
	p.giveUp = make(chan struct{})
}
