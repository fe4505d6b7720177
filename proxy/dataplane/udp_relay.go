package dataplane

import (
	"context"
	"errors"
	"maps"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/datagram"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/sock"
)

const (
	// maxRelayFlows bounds the flows of one listener. A new flow evicts the oldest.
	maxRelayFlows = 16 << 10
	// maxAwaited bounds the destinations of one listener that wait for their first plan.
	maxAwaited = 64
	// refusalTTL is how long a rejection is cached. Further datagrams in that time aren't recorded
	// and cause no handshake.
	refusalTTL = 250 * time.Millisecond
)

// relay takes the datagrams of local applications at one listener. Each flow stays with one instance
// while the plan has it, or has no other.
type relay struct {
	plane    *Plane
	listener string
	captured bool
	socket   *datagram.Socket
	tasks    sync.WaitGroup

	mu      sync.Mutex
	flows   *datagram.Flows[datagram.Path, *relayFlow]
	byID    map[uint32]*relayFlow
	lastID  uint32
	links   map[uplinkKey]*uplink
	refused map[uplinkKey]refusal
	awaited map[netip.AddrPort]*datagram.Queue
	stopped bool
	// followed names the last snapshot that followRenewals has seen, without keeping it.
	followed <-chan struct{}
}

type relayFlow struct {
	datagram.Path
	id           uint32
	link, before *uplink         // only these may answer
	plan         <-chan struct{} // names the snapshot that link fits, without keeping it
}

// uplinkKey has no endpoint for a refusal of the whole route.
type uplinkKey struct {
	route    string
	endpoint *endpoint
	// replaced is the link itself once it gets no new flows, and nil before that.
	replaced *uplink
}

type refusal struct {
	reason Reason
	until  time.Time
}

// uplink is the caller's end of a link.
type uplink struct {
	datagramLink
	key uplinkKey
	// failures counts the earlier links that failed to open for the datagrams queued in this one.
	failures int
}

func newRelay(p *Plane, l *listener, socket *datagram.Socket) *relay {
	r := &relay{
		plane: p, listener: l.name, captured: l.kind == proxy.ListenCapturedDatagram, socket: socket, byID: map[uint32]*relayFlow{},
		links: map[uplinkKey]*uplink{}, refused: map[uplinkKey]refusal{}, awaited: map[netip.AddrPort]*datagram.Queue{},
	}
	r.flows = datagram.NewFlows[datagram.Path](func(f *relayFlow) { delete(r.byID, f.id) })
	return r
}

// run returns when the listener is closed. What was read until then is still sent.
func (r *relay) run(ctx context.Context) {
	stop := sweeping(func(now time.Time) { r.sweep(ctx, now) })
	r.socket.Receive(func(path datagram.Path, payload []byte) {
		r.mu.Lock()
		defer r.mu.Unlock()
		r.send(ctx, r.flow(path), payload)
	})
	stop()
	r.mu.Lock()
	defer r.mu.Unlock()
	r.stopped = true
	r.drain()
	r.plane.listeners.serving.Go(func() {
		r.tasks.Wait()
		_ = r.socket.Close()
	})
}

func (r *relay) drain() {
	for _, l := range r.links {
		l.Drain()
	}
}

func (r *relay) sweep(ctx context.Context, now time.Time) {
	r.drop(ReasonSocketFull, r.socket.Overflows())
	r.mu.Lock()
	defer r.mu.Unlock()
	r.flows.Trim(maxRelayFlows, now.Add(-flowIdle))
	maps.DeleteFunc(r.refused, func(_ uplinkKey, f refusal) bool { return now.After(f.until) })
	s := r.plane.plan.current()
	r.followRenewals(s)
	for key, l := range r.links {
		idle, _ := l.conn.lastWrite(now)
		if s.findEndpoint(key.endpoint.key) != key.endpoint && !l.lastResort(s.upstreams[key.route]) || idle > flowIdle {
			l.Drain()
		} else if d := s.directories[r.listener]; d != nil && s.upstreams[key.route] != nil {
			r.plane.onDemand.keepCached(ctx, d, key.route, target{service: s.upstreams[key.route].destination})
		}
	}
}

func (r *relay) drop(reason Reason, n int) { r.plane.udp.drop(flow.Outbound, reason, n) }

func (r *relay) flow(path datagram.Path) *relayFlow {
	now := time.Now()
	f, ok := r.flows.Use(path, now)
	if ok {
		return f
	}
	r.flows.Trim(maxRelayFlows-1, time.Time{})
	r.lastID++
	for r.lastID == datagram.Leave || r.byID[r.lastID] != nil {
		r.lastID++
	}
	f = &relayFlow{Path: path, id: r.lastID}
	r.flows.Add(path, f, now)
	r.byID[f.id] = f
	return f
}

// send queues a datagram or drops it. r.mu is held.
func (r *relay) send(ctx context.Context, f *relayFlow, payload []byte) {
	s, err := r.plane.plan.current(), datagram.ErrClosed
	if f.plan == s.replaced {
		err = f.link.queue.Push(f.id, payload)
	}
	for errors.Is(err, datagram.ErrClosed) {
		queue, reason := r.place(ctx, s, f)
		if reason != "" {
			r.drop(reason, 1)
			return
		}
		err = queue.Push(f.id, payload)
	}
	if err != nil {
		r.drop(ReasonQueueFull, 1)
	}
}

// resend sends the datagrams from an abandoned queue. r.mu must be held.
func (r *relay) resend(ctx context.Context, frames datagram.Frames, failures int) {
	for id, payload := range frames.All() {
		if f := r.byID[id]; f == nil {
			r.drop(ReasonOverload, 1)
		} else if r.send(ctx, f, payload); f.link != nil {
			f.link.failures = max(f.link.failures, failures)
		}
	}
	if r.stopped {
		r.drain()
	}
}

// place returns the queue for a flow under a snapshot.
func (r *relay) place(ctx context.Context, s *snapshot, f *relayFlow) (*datagram.Queue, Reason) {
	r.followRenewals(s)
	key := r.listener
	if d := s.directories[r.listener]; r.captured && d != nil {
		var known bool
		switch key, known = d.find(target{address: f.To}); {
		case !f.To.IsValid() || f.To.Addr().IsLoopback():
			return nil, ReasonNotCaptured
		case !known || r.awaited[f.To] != nil:
			return r.await(ctx, f.To)
		case key == "":
			return nil, ReasonDestination
		}
	}
	route := s.upstreams[key]
	if route == nil || r.plane.shutdown.ended.Load() {
		return nil, ReasonRemoved
	}
	w := &routeState{route: route, now: time.Now(), asked: traffic.Request{Random: random()}}
	index, reason := r.choose(w, key, f.link)
	if reason == ReasonNoInstance && f.link != nil && f.link.lastResort(route) && !f.link.queue.Closed() {
		f.plan = s.replaced
		return f.link.queue, ""
	}
	if reason != "" {
		r.record(ctx, w, key, reason)
		return nil, reason
	}
	if !f.link.leadsTo(key, w.to.endpoints[index]) {
		f.link, f.before = r.link(ctx, w, key, index), f.link
	}
	f.plan = s.replaced
	return f.link.queue, ""
}

// leadsTo reports whether l, which may be nil, is an open link of a route to an endpoint.
func (l *uplink) leadsTo(route string, e *endpoint) bool {
	return l != nil && l.key.route == route && l.key.endpoint == e && !l.queue.Closed()
}

// suspect reports whether the link must get no new flows.
func (l *uplink) suspect() bool {
	auth := l.conn.auth()
	return auth != nil && auth.Liveness.Suspect()
}

// lastResort reports whether the link's flows should stay on it although its instance is gone, because route, which may be nil, has
// no other instance. The destination's proxy decides how long the link lasts.
func (l *uplink) lastResort(route *upstreamRoute) bool {
	return route != nil && route.cluster.Name == l.key.endpoint.key.Cluster && route.cluster.Denied == "" &&
		!slices.ContainsFunc(route.choices, func(d *destination) bool { return len(d.endpoints) > 0 })
}

// await returns a queue that holds the datagrams to an address while the agent subscribes it.
func (r *relay) await(ctx context.Context, to netip.AddrPort) (*datagram.Queue, Reason) {
	if queue := r.awaited[to]; queue != nil {
		return queue, ""
	}
	if len(r.awaited) >= maxAwaited {
		return nil, ReasonOverload
	}
	queue := datagram.NewQueue(&r.plane.udp.budget)
	r.awaited[to] = queue
	r.tasks.Go(func() {
		_, err := r.plane.onDemand.await(ctx, r.listener, target{address: to})
		r.mu.Lock()
		defer r.mu.Unlock()
		if delete(r.awaited, to); err == nil {
			r.resend(ctx, queue.Rest(), 0)
			return
		}
		n, _ := queue.Rest().Count()
		r.drop(ReasonDestination, n)
	})
	return queue, ""
}

// choose sets w.to, and returns the index of an instance there: that of the last link, if possible.
func (r *relay) choose(w *routeState, key string, last *uplink) (int, Reason) {
	if w.route.cluster.Denied != "" {
		return 0, ReasonDenied
	}
	if i := w.stay(last); i >= 0 && r.refusal(uplinkKey{route: key, endpoint: w.to.endpoints[i]}, w.now) == "" {
		return i, ""
	}
	for w.decide(); ; {
		switch {
		case w.why == traffic.ByRedirect:
			return 0, ReasonProtocol
		case w.to.cluster.Denied != "":
			return 0, ReasonDenied
		case len(w.to.endpoints) > 0 && w.to.cluster.Protocol != catalog.ProtocolUDP:
			return 0, ReasonProtocol
		}
		e, i := w.pick(true)
		if e == nil {
			return 0, ReasonNoInstance
		}
		e.state.End() // a flow has no end to wait for
		if reason := r.refusal(uplinkKey{route: key, endpoint: e}, w.now); reason == "" || !w.tryNextInstance(missRefused, true) {
			return i, reason
		}
	}
}

// stay sets w.to and returns the index of a link's instance there, or -1 if it is out of use.
func (w *routeState) stay(l *uplink) int {
	if l == nil {
		return -1
	}
	for _, to := range w.route.choices {
		for i, e := range to.endpoints {
			if e.key.Key == l.key.endpoint.key.Key && !e.state.Ejected() {
				w.to = to
				return i
			}
		}
	}
	return -1
}

func (r *relay) refusal(key uplinkKey, now time.Time) Reason {
	if f := r.refused[key]; now.Before(f.until) {
		return f.reason
	}
	return ""
}

// record reports a rejection to watchers, since the sender sees none. Each reason is throttled separately.
func (r *relay) record(ctx context.Context, w *routeState, key string, reason Reason) {
	if whole := (uplinkKey{route: key + " " + string(reason)}); r.refusal(whole, w.now) == "" {
		r.refused[whole] = refusal{reason, w.now.Add(sweepInterval)}
		c := r.newConnection(w, key)
		if w.route.cluster.Denied != "" {
			c.observeDenied(w.route, nil)
		} else if w.to != nil {
			w.credit(&c.subject)
		}
		r.plane.telemetry.refuse(ctx, c, reason)
	}
}

func (r *relay) newConnection(w *routeState, key string) *connection {
	c := r.plane.conns.newConnection(flow.Outbound)
	c.listener, c.protocol = key, string(catalog.ProtocolUDP)
	c.follow(w.route)
	return c
}

// link returns the link to an instance of w.to. A new link queues datagrams while it is being opened.
func (r *relay) link(ctx context.Context, w *routeState, route string, index int) *uplink {
	p, key := r.plane, uplinkKey{route: route, endpoint: w.to.endpoints[index]}

	current := r.links[key]
	if current != nil && !current.queue.Closed() {
		if !current.suspect() {
			return current
		}

		// Its flows stay, because a new link would change the sender's address that the application sees.
		current.key.replaced = current
		r.links[current.key] = current
	}

	// If no instance can be reached in time, the path may just be slow.
	if key.endpoint.links.Attempts.Silent() && w.to.patience == 0 && (!w.hasAlternative() || allEjected(w.to.endpoints)) {
		key.endpoint.links.Attempts.ExtendTimeout()
	}

	c := r.newConnection(w, route)
	w.credit(&c.subject)
	c.endpoint, c.zone, c.subset, c.port = key.endpoint.key.Instance, w.to.zones[index], w.to.subset, w.to.cluster.Port
	l := &uplink{key: key, datagramLink: datagramLink{udp: &p.udp, conn: c, queue: datagram.NewQueue(&p.udp.budget)}}
	l.take = func(id uint32, payload []byte) { r.answer(l, id, payload) }
	r.links[key] = l
	p.conns.enter(c)
	p.listeners.accepted.Add(1)
	r.tasks.Go(func() {
		defer p.listeners.accepted.Add(-1)
		defer p.conns.leave(c)
		defer context.AfterFunc(ctx, func() { c.abort(ctx, ReasonDraining) })()
		reason := l.open(ctx, &p.meshDialer)
		if reason == "" {
			l.forwardTraffic(ctx)
		}
		r.ended(ctx, l, reason)
	})
	return l
}

func (l *uplink) open(ctx context.Context, dialer *meshDialer) Reason {
	c, e := l.conn, l.key.endpoint
	opened, err := dialer.dialEndpoint(ctx, e, link.UDP)
	if c.telemetry.flows.countDial(c, e, err); errors.Is(err, ca.ErrNoLeaf) {
		return ReasonNoLeaf
	} else if err != nil {
		c.telemetry.endpointFailed(ctx, e, err)
		return ReasonConnect
	}
	conn := opened.Conn()
	c.hold(1, conn)
	if reason := readReceipt(opened); reason != "" {
		sock.Reset(conn)
		return reason
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.stream, l.peer = opened, conn
	l.stall.link = c.authLocked().Liveness
	return ""
}

// ended removes a link. Datagrams that it never sent, because it stalled or failed to open, go to other links.
func (r *relay) ended(ctx context.Context, l *uplink, failed Reason) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.links[l.key] == l {
		delete(r.links, l.key)
	}
	if failed == "" {
		r.resend(ctx, l.stall.unsent, 0)
		l.stall.unsent = nil // flows may still refer to the link
		return
	}
	r.refused[l.key] = refusal{failed, time.Now().Add(refusalTTL)}
	if rest := l.queue.Rest(); failed != ReasonDenied && l.failures+1 < r.plane.limits.Attempts {
		r.resend(ctx, rest, l.failures+1)
	} else {
		n, _ := rest.Count()
		r.drop(failed, n)
	}
}

// answer forwards the service's reply to the application, from the address that the application sent to.
func (r *relay) answer(l *uplink, id uint32, payload []byte) {
	r.mu.Lock()
	f := r.byID[id]
	ok := f != nil && (f.link == l || f.before == l)
	if ok {
		r.flows.Use(f.Path, time.Now())
	}
	r.mu.Unlock()
	if !ok {
		r.drop(ReasonIdle, 1)
	} else if r.socket.Send(payload, f.To.Addr(), f.From) != nil {
		r.drop(ReasonOther, 1)
	}
}

// followRenewals keeps the relay's links in use when a plan replaces their endpoints only because of a new certificate or new roots.
// A new link would change the sender's address that the application sees. r.mu must be held.
func (r *relay) followRenewals(s *snapshot) {
	if r.followed == s.replaced {
		return
	}
	r.followed = s.replaced
	moved := map[uplinkKey]*uplink{}
	for key, l := range r.links {
		next := key
		next.endpoint = s.renewedEndpoint(key.endpoint)
		if next.endpoint != nil && r.links[next] == nil && moved[next] == nil && l.conn.auth().Renewable() {
			delete(r.links, key)
			l.key, moved[next] = next, l
		}
	}
	maps.Copy(r.links, moved)
}

// renewedEndpoint returns the endpoint in s that differs from e at most in its credentials, or nil.
func (s *snapshot) renewedEndpoint(e *endpoint) *endpoint {
	key := e.key
	if key.serial, key.roots = s.serial(key.source), s.remainingRoots.Hash(key.service.TrustDomain); key.serial == "" {
		return nil
	}
	return s.findEndpoint(key)
}
