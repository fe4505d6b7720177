package dataplane

import (
	"cmp"
	"context"
	"errors"
	"net/netip"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy/detect"
	"github.com/meshd/meshd/proxy/egress"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/sock"
)

const statusMisdirected = 421

var errSilent = errors.New(`the client sent no data; if the server speaks first, set protocol = "tcp" in an egress rule for the exact hostname`)

// forwarder serves a client that specifies its own destinations. A connTable entry has a single destination, so the forwarder
// replaces the entry whenever the client switches. Only the goroutine that reads from the client uses it.
type forwarder struct {
	plane    *Plane
	ctx      context.Context //nolint:containedctx // request handlers don't receive a context
	client   *sock.Conn
	listener string
	source   spiffe.ID
	owner    owner
	port     uint16 // of a request that names none
	conn     *connection
	target   forwardTarget
}

// forwardTarget is the destination that routing chose. The zero value means none.
type forwardTarget struct {
	upstream string // a key of snapshot.upstreams: a service, or the gateways of one
	direct   string // or a key of snapshot.inbounds
	outside  bool
}

// serveForward serves a connection to a forward proxy.
func (p *Plane) serveForward(ctx context.Context, nc *sock.Conn, listener string) {
	p.forward(ctx, nc, listener, egress.PortHTTP, (*forwarder).serveExplicitProxy)
}

// serveCapturedOutside serves a captured connection that was meant for an address outside the mesh.
func (p *Plane) serveCapturedOutside(ctx context.Context, nc *sock.Conn, listener string, meant netip.AddrPort) {
	p.forward(ctx, nc, listener, meant.Port(), func(f *forwarder) { f.serveTransparent(egress.Target{Host: meant.Addr().String(), Port: meant.Port()}) })
}

func (p *Plane) forward(ctx context.Context, nc *sock.Conn, listener string, port uint16, serve func(*forwarder)) {
	defer nc.Close() //nolint:errcheck // mostly it is closed already
	d := p.plan.current().directories[listener]
	if d == nil {
		return
	}
	f := &forwarder{plane: p, ctx: ctx, client: nc, listener: listener, source: d.source, port: port}
	f.take(forwardTarget{}, "")
	defer func() { p.conns.leave(f.conn) }()
	serve(f)
}

// listen waits for the client's first bytes and detects their protocol without consuming them.
func (f *forwarder) listen(limit time.Duration) detect.Protocol {
	if f.plane.shutdown.ended.Load() {
		return detect.Undecided
	}
	s := f.plane.sniff(f.conn, f.client, nil, func(found detect.Protocol) outcome {
		if found == detect.Undecided {
			return undecided
		}
		return speaksOther
	})
	defer s.end()
	s.wait(limit)
	return s.peeker.protocol
}

// serveIfHTTP serves a client that must send first, so that intentions can be checked per request. It returns false for other
// protocols. On web ports, clients often preconnect. On other ports, a silent client is waiting for a greeting that will never come.
func (f *forwarder) serveIfHTTP(t egress.Target) (done bool) {
	limit, web := helloTimeout, t.Port == egress.PortHTTP || t.Port == egress.PortHTTPS
	if web {
		limit = f.plane.limits.IdleTimeout
	}
	switch spoken := f.listen(limit); {
	case spoken.HTTP():
		f.serveHTTP(spoken)
	case spoken != detect.Undecided:
		return false
	case !web:
		f.plane.telemetry.refuseOutside(f.ctx, f.take(forwardTarget{outside: true}, t.String()), ReasonProtocol, errSilent)
	}
	return true
}

func (f *forwarder) serveExplicitProxy() {
	spoken := f.listen(f.plane.limits.IdleTimeout)
	if spoken == detect.Undecided {
		return
	}
	first := make([]byte, egress.TunnelPrefix)
	sock.Control(f.client, func(fd uintptr) { _, _ = sock.Look(fd, first) })
	if !egress.IsTunnel(first) {
		f.serveHTTP(spoken)
		return
	}
	_ = f.client.SetReadDeadline(time.Now().Add(helloTimeout))
	tunnel, err := egress.ReadTunnel(f.client)
	if _ = f.client.SetReadDeadline(time.Time{}); err != nil {
		f.plane.telemetry.refuseOutside(f.ctx, f.conn, ReasonProtocol, err)
		return
	}
	to, rule, reason := f.check(tunnel.Target)
	if reason != "" {
		tunnel.Refuse(reason == ReasonDenied, string(reason), f.conn.cause)
		return
	}
	tunnel.Grant()
	if f.port = tunnel.Port; rule == nil || rule.Protocol == catalog.ProtocolTCP || !f.serveIfHTTP(tunnel.Target) {
		f.forwardTraffic(to, tunnel.Target, nil)
	}
}

// identityRevoked reports whether the client of a direct egress call has lost the right to act as its service. No other proxy is on the
// path to enforce that.
func (c *connection) identityRevoked(s *snapshot) bool {
	if d := s.directories[c.forwarder.listener]; d != nil {
		return d.guard != nil && !d.guard.admits(&c.owner, c.app)
	}
	return true
}

// find returns the destination for a target, with its rule if it is outside the mesh. It may wait for the first use of a service.
func (f *forwarder) find(t egress.Target) (to forwardTarget, rule *egress.Rule, refusal *l7.Error) {
	s := f.plane.plan.current()
	d := s.directories[f.listener]
	if d == nil {
		return to, nil, &l7.Error{Reason: l7.Draining, Detail: errNoListener.Error()}
	}
	if d.guard != nil && !d.guard.admits(&f.owner, f.client) {
		return to, nil, &l7.Error{Reason: l7.Denied, Detail: f.owner.denial(f.source)}
	}
	if f.conn.permit.Refused() != nil {
		f.conn.retire()
		return to, nil, overloadError(f.conn.permit.Refused())
	}
	var err error
	service, inside := t.Service()
	if to.outside = !inside; to.outside {
		if rule, err = s.egressHosts.Rules.Find(t); err != nil {
			return to, nil, &l7.Error{Reason: l7.Denied, Detail: err.Error()}
		}
		service = rule.Destination
	}
	switch leaf := s.leaves[f.source]; {
	case service.IsZero():
		err = errors.New("expected SERVICE.service.mesh or SERVICE.NAMESPACE.service.mesh")
	case inside:
		to.upstream, err = f.plane.onDemand.await(f.ctx, f.listener, namedTarget(t))
	case !rule.Direct:
		to.upstream, err = f.plane.onDemand.await(f.ctx, f.listener, target{service: service, port: t.Port})
	case leaf == nil || time.Now().After(leaf.NotAfter()): // no handshake will verify that this host may run the service
		return to, nil, &l7.Error{Reason: l7.NoLeaf, Detail: s.checkLeaf(f.source, leaf).Error()}
	default:
		to.direct = directName(service)
	}
	if err != nil { // never 404, which a client would mistake for the destination's response
		return to, nil, &l7.Error{Reason: l7.NoHealthyInstance, Detail: err.Error()}
	}
	return to, rule, nil
}

// take replaces the connection in the table with one for another destination. outside is the target of a TCP session.
func (f *forwarder) take(to forwardTarget, outside string) *connection {
	c := f.plane.conns.newConnection(flow.Outbound)
	c.forwarder, c.source, c.listener, c.app, c.sides[0] = f, f.source, to.upstream, f.client, f.client
	c.permit = permitOf(f.ctx)
	if c.leaving = to.outside; to.outside {
		c.outside = outside
	} else if outside != "" {
		c.forwarder = nil // whatever the requests in this tunnel name, they go to its service
	}
	if to.direct != "" {
		c.direction, c.name = flow.Inbound, to.direct
	}
	if f.owner.process != nil { // no need to query the kernel and the agent again
		c.owner.process, c.owner.asked = new(*f.owner.process), f.owner.asked
	}
	if before := f.conn; before != nil {
		c.http, c.shared = before.http, before.shared
		defer f.plane.conns.leave(before)
	}
	f.plane.conns.enter(c)
	f.conn, f.target = c, to
	return c
}

// check runs the checks that are possible before a tunnel forwards any data, and records a rejection.
func (f *forwarder) check(t egress.Target) (to forwardTarget, rule *egress.Rule, reason Reason) {
	p := f.plane
	to, rule, refusal := f.find(t)
	s := p.plan.current()
	switch in, route := s.inbounds[to.direct], s.upstreams[to.upstream]; {
	case refusal != nil:
		reason, f.take(to, t.String()).cause = tunnelReason(refusal.Reason), refusal.Detail
	case route != nil && route.cluster.Denied != "":
		c := f.take(to, t.String())
		c.follow(route)
		c.observeDenied(route, nil)
		reason, c.cause = ReasonDenied, route.cluster.Denied
	case in != nil:
		d := in.policy.Decide(intentions.Request{Source: f.source, Destination: in.destination, Port: in.Port, Now: time.Now()})
		if d.Reason == intentions.ReasonNotHTTP {
			break // the tunnel may carry requests
		}
		if !d.Allowed { // before the lookup: a DNS query can also exfiltrate data
			c := f.take(to, t.String())
			c.target, c.port, c.decision = in.Service, in.Port, d
			p.telemetry.decided(f.ctx, c, in.destination, d)
			c.observeInbound(&c.subject, in, nil)
			reason, c.cause = ReasonDenied, d.Detail()
		} else if _, err := p.appDialer.Addresses(f.ctx, rule, t); err != nil {
			c := f.take(to, t.String())
			reason, c.cause, c.target, c.port = dialReason(err), err.Error(), in.Service, in.Port
			c.dialErr = err
		}
	}
	if reason != "" {
		p.telemetry.refuse(f.ctx, f.conn, reason)
	}
	return to, rule, reason
}

// tunnelReason converts a rejection from find to a connection Reason.
func tunnelReason(r l7.Reason) Reason {
	switch r {
	case l7.Denied:
		return ReasonDenied
	case l7.NoLeaf:
		return ReasonNoLeaf
	case l7.Overload:
		return ReasonOverload
	case l7.Draining:
		return ReasonDraining
	default:
		return ReasonDestination
	}
}

// forwardTraffic proxies a tunnel until it closes. hello holds the bytes already read from it.
func (f *forwarder) forwardTraffic(to forwardTarget, t egress.Target, hello []byte) {
	p, c := f.plane, f.take(to, t.String())
	var reason Reason
	switch {
	case !to.outside:
		c.mu.Lock()
		c.requested = new(namedTarget(t))
		c.mu.Unlock()
		p.serveRegistered(f.ctx, c)
	case to.direct == "":
		reason = f.toGateway(append(t.Preamble(), hello...))
	default:
		var in *inboundRoute
		if in, _, reason = p.admit(f.ctx, c, p.plan.current(), link.TCP); reason == "" {
			p.spliceOutside(f.ctx, c, in, f.client, hello)
		}
	}
	if reason != "" {
		p.telemetry.refuseTunnel(f.ctx, c, f.client, reason)
	}
}

func (f *forwarder) toGateway(first []byte) Reason {
	route, reason := f.plane.route(f.conn)
	if reason != "" || route.cluster.Denied != "" {
		return cmp.Or(reason, ReasonDenied)
	}
	server, done, reason := f.plane.meshDialer.connect(f.ctx, f.conn, route)
	if reason != "" {
		return reason
	}
	defer done()
	f.conn.hold(1, server)
	_, _ = server.Write(first) // the session finds out if the connection is broken
	sessionOwner{f.conn}.splice(f.plane, f.client, server)
	return ""
}

func (f *forwarder) serveHTTP(spoken detect.Protocol) {
	v := v1
	if spoken == detect.HTTP2 {
		v = v2
	}
	f.plane.serveHTTP(f.ctx, f.conn, v, f.client, l7.ConnInfo{Source: f.source, OpaquePaths: true, User: f.conn})
}

// handle forwards a request to the host it names. Unlike other handlers, it may block on the first use of a service, which delays
// only this client.
func (f *forwarder) handle(ex *l7.Exchange, v httpVersion) l7.Response {
	p := f.plane
	to, refusal := f.findRequest(ex)
	switch {
	case to == f.target:
	case v == v2 && f.target.upstream+f.target.direct != "" && !f.sameService(to): // its other streams must stay in the table
		if refusal == nil {
			refusal = &l7.Error{Reason: l7.NoRoute, Status: statusMisdirected, Detail: "this connection is bound to a different service; open a new connection"}
			f.conn.drain() // a new rule may have moved its host, and a gRPC channel would fail forever
		}
	default:
		if ex.Conn.User = f.take(to, ""); to.direct != "" {
			if _, _, reason := p.admit(f.ctx, f.conn, p.plan.current(), link.HTTP1); reason != "" {
				ex.Conn.User, refusal = f.take(forwardTarget{}, ""), &l7.Error{Reason: l7.Draining, Detail: string(reason)}
			}
		}
	}
	switch {
	case refusal != nil:
		return p.begin(f.conn, ex, v).refuse(refusal)
	case to.direct != "":
		ex.Mesh = l7.MeshFields{} // they are an application's, not a proxy's
		return inboundHandler{p, v}.Handle(ex)
	default:
		return outboundHandler{p, v}.route(f.conn, ex)
	}
}

func (f *forwarder) findRequest(ex *l7.Exchange) (forwardTarget, *l7.Error) {
	usual := f.port
	if ex.HTTPS {
		usual = egress.PortHTTPS
	}
	t, err := egress.ParseTarget(string(ex.Request.Authority), usual)
	if err != nil {
		return forwardTarget{}, &l7.Error{Reason: l7.BadRequest, Detail: err.Error()}
	}
	to, rule, refusal := f.find(t)
	if to.outside && usual != egress.PortHTTP {
		ex.Request.Authority = []byte(t.String()) // the egress gateway learns the target only from this
	}
	if rule != nil && ex.HTTPS && (t.Port == egress.PortHTTP || t.Port != egress.PortHTTPS && rule.TLS == nil) {
		refusal = &l7.Error{Reason: l7.BadRequest, Detail: "an https URL on this port requires CONNECT"}
	}
	return to, refusal
}
