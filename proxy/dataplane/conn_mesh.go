package dataplane

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"io"
	"log/slog"
	"net"
	"runtime"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/handshake"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/readiness"
	"github.com/meshd/meshd/proxy/dial"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/internal/floating"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/internal/resume"
	"github.com/meshd/meshd/proxy/internal/roles"
	"github.com/meshd/meshd/proxy/internal/splice"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/metrics"
	"github.com/meshd/meshd/proxy/proxyproto"
	"github.com/meshd/meshd/proxy/sock"
	"github.com/meshd/meshd/proxy/tlsrecord"
)

// serveMesh serves one connection from another proxy.
func (p *Plane) serveMesh(ctx context.Context, nc *sock.Conn, listener string, done func()) {
	accepted := time.Now()
	begun := p.plan.current()
	conn, cs, err := p.meshPort.handshakeWithProxy(ctx, nc, begun)
	if errors.Is(err, resume.ErrDeclined) || readiness.IsProbe(cs.ServerName) { // closing is the response, and isn't a failed call
		_ = nc.Close()
		done()
		return
	}

	l := &inboundLink{socket: nc, listener: listener, inherited: permitOf(ctx).Inherited}
	if err == nil {
		l.consul = resolveConsulName(&cs, begun, p.plan.current())
		err = l.authenticate(&p.links, conn, &cs, begun, p.plan.current())
	}
	if err != nil {
		p.telemetry.refuseHandshake(ctx, nc, accepted, err, cs.ServerName)
		done()
		return
	}

	permit := permitOf(ctx)
	lacking := permit.Acquire(ctx, l.user)
	switch {
	case lacking == "":
	case l.auth.Multiplexed, cs.NegotiatedProtocol == roles.ALPN, cs.NegotiatedProtocol == floating.ALPN: // no call waits on these
		sock.Reset(nc)
		done()
		return
	default:
		permit.Refuse(nc, lacking)
	}

	if cs.NegotiatedProtocol == roles.ALPN {
		serveRoleProbes(ctx, p, l, conn, begun)
		done()
		return
	}
	if cs.NegotiatedProtocol == floating.ALPN {
		p.floating.serve(ctx, l, conn, begun)
		done()
		return
	}
	if cs.NegotiatedProtocol == link.Kept {
		p.serveKeptLink(ctx, l, begun, permit)
		return
	}
	if l.auth.Multiplexed {
		p.serveMultiplexedLink(ctx, l, done)
		return
	}
	p.serveInbound(ctx, l.newConnection(&p.conns, permit, l.auth.Stream()), begun, nc, link.Carried(cs.NegotiatedProtocol), done)
}

// serveInbound serves one stream of the link on nc, and then calls done. The order matters: identity, table, policy.
func (p *Plane) serveInbound(ctx context.Context, c *connection, begun *snapshot, nc *sock.Conn, alpn string, done func()) {
	conn := c.stream.Conn()
	c.hold(0, conn)
	p.conns.enter(c)
	leave := func() {
		p.conns.leave(c)
		done()
	}
	in, v, reason := p.admit(ctx, c, begun, alpn)
	if reason == "" && v == 0 && c.permit.Refused() == nil && !p.rateLimits.admitConnection(c, in) {
		reason = ReasonRateLimited
	}
	if reason == "" {
		c.sourceName = p.telemetry.metrics.SourceLabel(c.source)
	}
	switch {
	case c.leaving && (reason == ReasonDenied || reason == ReasonNotHTTP || reason == ReasonRateLimited):
		p.refuseEgress(ctx, c, conn, alpn, reason)
	case reason != "":
		p.telemetry.refuse(ctx, c, reason)
		c.reject(alpn, reason)
	case v != 0:
		client := net.Conn(conn)
		if c.tunneled = link.IsSession(alpn); c.tunneled {
			client, v = acceptTunneled(conn, alpn, v)
		}
		p.goServeHTTP(ctx, c, v, client, c.inboundInfo(in), leave)
		return
	case c.permit.Refused() != nil:
		c.refuseSession(ctx, alpn, c.permit.Refused())
	case in.Egress:
		p.serveEgress(ctx, c, conn, alpn)
	case in.Protocol == catalog.ProtocolUDP:
		p.udp.serveLink(ctx, c, conn, in.app)
	default:
		c.movable = true
		p.serveSession(ctx, c, in, nc, conn, alpn)
	}
	c.afterSession(leave)
}

// inboundInfo describes an inbound connection to its HTTP server.
func (c *connection) inboundInfo(in *inboundRoute) l7.ConnInfo {
	return l7.ConnInfo{
		OpaquePaths: true,
		Public:      c.consul != nil || c.detected, // Traefik and a gateway's TCP listeners pass errors on to their clients
		Source:      c.source, ForwardedClientCert: l7.ForwardedClientCert(in.Service, c.source), Scheme: "http", Authority: in.Local, User: c,
	}
}

// serveSession proxies an admitted TCP session to the application. conn is TLS over nc.
func (p *Plane) serveSession(ctx context.Context, c *connection, in *inboundRoute, nc *sock.Conn, conn sock.Duplex, alpn string) {
	filtered, stop, reason := c.filterSession(ctx, in)
	defer c.afterSession(stop)
	if reason != "" {
		p.telemetry.refuse(ctx, c, reason)
		c.reject(alpn, reason)
		return
	}
	var greeting []byte
	if in.ProxyProtocol {
		greeting = proxyproto.Append(nil, proxyHeaderSource(c, in, nc), addrPort(nc.LocalAddr()))
		if in.ProxyProtocolSource {
			greeting = proxyproto.AddSource(greeting, c.sourceName)
		}
	}
	dialing := ctx
	if c.tentative {
		dialing = dial.Tentatively(ctx)
	}
	app, err := c.awaitApp(dialing, &p.appDialer, in, alpn, greeting)
	if err != nil {
		refusal := c.dialRefusal(err)
		if refusal != nil {
			c.refuseSession(ctx, alpn, refusal)
			return
		}

		p.log.LogAttrs(ctx, slog.LevelDebug, "cannot connect to the application", slog.String("address", in.Local), slog.Any("error", err))
		if alpn != link.TCPReceipt || !dialTimedOut(err) { // otherwise, the caller waits, and counts the session if it gives up
			p.telemetry.refuse(ctx, c, ReasonConnect)
		}
		c.rejectAfterDial(alpn, err)
		return
	}
	server, _ := app.(sock.Duplex) // always a stream, because the port isn't HTTP
	c.hold(1, server)
	switch {
	case c.tentative && !completeHandshake(conn, server):
		return
	case !c.tentative && alpn == link.TCPReceipt:
		receipt := byte(link.ReceiptAccepted)
		if c.permit.Inherited || in.Outside != nil && time.Since(c.started) > link.OutageConnectTime {
			receipt = link.ReceiptDelayed
		}
		_, _ = conn.Write([]byte{receipt}) // the session finds out if the connection is broken
	}
	owner := sessionOwner{c}
	s := splice.New(owner, &c.usage, &p.pipes, conn, server)
	if filtered != nil {
		owner.filter(&s.Up, conn, &filtered.FromCaller)
		owner.filter(&s.Down, server, &filtered.FromService)
	}
	// Traefik sends an HTTP upgrade as a session, to an application that gets identity headers with its other requests. Serving
	// that as HTTP would lose the PROXY header, the caller's address, or the data that a filter has read.
	mayBeUpgrade := c.consul != nil && !in.ProxyProtocol && !in.PreserveCallerAddress && filtered == nil
	if in.declaredTCP && !mayBeUpgrade || in.Outside != nil { // these applications can't rely on identity headers
		owner.run(p, s)
		return
	}
	p.runInspected(ctx, c, in, s, filtered == nil)
}

// completeHandshake lets the application accept a tentative session once its client has connected. If the client never does, as in a
// health check, it ends the session and returns false. The application then sees nothing, as it would without the mesh.
func completeHandshake(session, app sock.Duplex) bool {
	if !link.AwaitConfirmation(session) {
		sock.Reset(app)
		endAndAwaitEnd(session)

		return false
	}

	if socket, ok := sock.Bare(app).(interface{ QuickAck() }); ok {
		socket.QuickAck()
	}

	return true
}

// rejectAfterDial rejects an inbound stream because connecting to the application failed. A refusal keeps the link.
func (c *connection) rejectAfterDial(alpn string, err error) {
	switch withReceipt := alpn == link.TCPReceipt; {
	case withReceipt && !dialTimedOut(err) && time.Since(c.started) >= slowTrial:
		link.RefuseSlowly(c.stream)
	case sock.Exhausted(err) || !link.RefuseAndKeep(c.stream, withReceipt):
		c.reject(alpn, ReasonConnect)
	}
}

// reject rejects an inbound stream before any data has been forwarded.
func (c *connection) reject(alpn string, reason Reason) {
	if alpn != link.TCPReceipt && alpn != link.UDP {
		sock.Reset(c.stream.Conn())
		return
	}

	switch reason {
	case ReasonConnect, ReasonUnknownName, ReasonDraining, ReasonFilterMissing, ReasonOverload:
		c.stream.Reject(link.ReceiptRefused)
	default:
		c.stream.Reject(link.ReceiptDenied)
	}
}

// admit authorizes a connection that is already in the table, and rechecks if the plan changes in the meantime. begun is the
// snapshot at the start of the handshake. v is 0 for TCP.
func (p *Plane) admit(ctx context.Context, c *connection, begun *snapshot, alpn string) (in *inboundRoute, v httpVersion, reason Reason) {
	for {
		s := p.plan.current()
		in = s.inbounds[c.name]
		if in == nil && (alpn == link.HTTP1 || alpn == link.HTTP2) {
			in = begun.inbounds[c.name] // a request is in transit and needs a response; see connection.survivesRemoval
		}
		if in == nil {
			return nil, 0, ReasonUnknownName
		}
		if p.shutdown.ended.Load() {
			return nil, 0, ReasonDraining
		}
		c.target, c.endpoint, c.port, c.leaving = in.Service, in.Instance, in.Port, in.Egress
		var ok bool
		if v, ok = in.http(alpn); !ok {
			v, ok = in.formerVersion(alpn)
		}
		if !ok && (c.consul == nil || v != v1) { // Traefik sends upgrades over HTTP/1.1, even to an HTTP/2 port
			return nil, 0, ReasonProtocol
		}
		if s != begun { // the roots that the handshake trusted may be gone
			if reason := s.reviewProof(c.auth().Proof(), time.Now(), true, link.Verdicts{}); reason != "" {
				return nil, 0, reason
			}
		}
		// HTTP is authorized per request, so that the caller gets a response with the reason.
		if v == 0 {
			d := in.policy.Decide(intentions.Request{
				Source: c.source, Destination: in.destination, Port: in.Port, Now: time.Now(),
			})
			c.decision = d
			p.telemetry.decided(ctx, c, in.destination, d)
			c.observeInbound(&c.subject, in, nil)
			if d.Reason == intentions.ReasonNotHTTP {
				return nil, 0, ReasonNotHTTP
			}
			if !d.Allowed {
				return nil, 0, ReasonDenied
			}
			if reason, c.cause = in.refusesSession(); reason != "" {
				c.withdraw()
				return nil, 0, reason
			}
		}
		c.mu.Lock()
		c.admitted, c.isHTTP, c.inbound, c.passed = true, v != 0, in, in.admission
		if c.isHTTP {
			c.maxAge = in.httpMaxAge()
		}
		c.mu.Unlock()
		if s == p.plan.current() {
			c.edge = p.telemetry.metrics.Edge(metrics.EdgeKey{Direction: flow.Inbound, Source: c.source, Destination: in.destination})
			return in, v, ""
		}
	}
}

// httpMaxAge returns the age at which to retire a new HTTP connection.
func (in *inboundRoute) httpMaxAge() time.Duration {
	return jitter(cmp.Or(in.traffic.MaxConnectionAge, traffic.Defaults().MaxConnectionAge).Std())
}

// serveRelay serves one connection to the port of a mesh gateway.
func (p *Plane) serveRelay(ctx context.Context, nc *sock.Conn, listener string) {
	var own spiffe.ID
	for _, l := range p.plan.current().config.Listeners {
		if l.Name == listener {
			own = l.Source
		}
	}
	accepted := time.Now()
	conn, cs, err := p.meshPort.handshake(ctx, nc, p.meshGateway.TLS(own))
	if err != nil {
		p.telemetry.refuseHandshake(ctx, nc, accepted, err, cs.ServerName)
		return
	}
	p.meshGateway.Serve(ctx, own, nc, conn, cs)
}

// ticketBudget is the memory for session tickets, in bytes. It fits about 2,500.
const ticketBudget = 4 << 20

// meshPort runs the server side of TLS handshakes with other proxies, and limits how many compute at once.
type meshPort struct {
	configs    map[link.Multiplexing]*tls.Config
	plan       *activePlan
	tickets    *resume.Issuer
	handshakes *handshake.Limiter
	timeout    time.Duration
}

func newMeshPort(plan *activePlan, limits Limits) meshPort {
	config := ca.ServerConfig(ca.ServerOptions{
		Leaf:   plan.inboundCertificate,
		Bundle: plan.bundle,
		// Authorization is left to the intentions, which are checked once the connection is in the table.
		Accept: ca.AcceptAny,
	})
	explainRefusals(config)
	// Short records at first would cost a system call for each 1,208 bytes.
	config.DynamicRecordSizingDisabled = true

	configs := map[link.Multiplexing]*tls.Config{}
	for _, mode := range []link.Multiplexing{{}, {Requests: true}, {Requests: true, Sessions: true}} {
		configs[mode] = config.Clone()
		configs[mode].NextProtos = append(mode.Accepted(), floating.ALPN, roles.ALPN)
	}

	return meshPort{
		configs: configs, plan: plan, tickets: resume.NewIssuer(link.MaxAge, ticketBudget),
		handshakes: handshake.NewLimiter(limits.Handshakes), timeout: limits.HandshakeTimeout,
	}
}

// multiplexing returns what a port accepts on multiplexed links. in is nil for an unknown port.
func (in *inboundRoute) multiplexing() link.Multiplexing {
	switch {
	case in == nil:
		return link.Multiplexing{Requests: true}
	case in.NoMultiplex:
		return link.Multiplexing{}
	default:
		// A PROXY header has the link's source port, by which applications tell concurrent sessions apart.
		return link.Multiplexing{Requests: true, Sessions: in.MultiplexSessions && !in.ProxyProtocol}
	}
}

// configFor returns the TLS configuration for a handshake that starts under s. Clients are verified in the same way for all names.
func (m *meshPort) configFor(s *snapshot) *tls.Config {
	config := m.configs[link.Multiplexing{}].Clone()
	config.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		chosen := m.configs[s.inbounds[hello.ServerName].multiplexing()]

		if route := s.consulRoute(hello.ServerName); route != nil {
			chosen = chosen.Clone()
			chosen.NextProtos = route.protocols()
			chosen.GetCertificate = route.certificate

			return chosen, nil
		}

		return m.tickets.Configure(chosen, hello, m.plan.current().trustEpoch), nil
	}

	return config
}

// handshake authenticates the remote side with a TLS server handshake.
func (m *meshPort) handshake(ctx context.Context, nc *sock.Conn, config *tls.Config) (*tlsrecord.Conn, tls.ConnectionState, error) {
	ctx, cancel := context.WithTimeout(ctx, m.timeout)
	defer cancel()
	during := &handshakeConn{Conn: nc, Turn: m.handshakes.Turn(addrPort(nc.RemoteAddr()).Addr())}
	defer during.End()
	return tlsrecord.Server(ctx, during, config)
}

// handshakeWithProxy is handshake for the mesh port, where the timeout ends with this side's response. A caller that has received
// the response considers the link open and sends its call, so from then on the link must outlast an outage.
func (m *meshPort) handshakeWithProxy(ctx context.Context, nc *sock.Conn, begun *snapshot) (*tlsrecord.Conn, tls.ConnectionState, error) {
	ctx, cancel := context.WithTimeout(ctx, kernelConnectTimeout)
	defer cancel()

	during := &handshakeConn{Conn: nc, Turn: m.handshakes.Turn(addrPort(nc.RemoteAddr()).Addr()), awaitsHello: true}
	defer during.End()

	_ = nc.SetReadDeadline(time.Now().Add(m.timeout)) // if this fails, so does the handshake
	return tlsrecord.Server(ctx, during, m.configFor(begun))
}

// handshakeConn is handshake.Conn over a socket, whose other methods the record layer needs.
type handshakeConn struct {
	*sock.Conn
	handshake.Turn
	awaitsHello bool // the socket has a read deadline, which the first write clears
}

// Read implements net.Conn.
func (c *handshakeConn) Read(b []byte) (int, error) {
	c.Release()
	n, err := c.Conn.Read(b)
	if err == nil {
		c.Take()
	}

	if err != nil || !c.awaitsHello {
		return n, err
	}

	// Computing a response never blocks. Without yielding, a burst would run ahead of all established traffic.
	runtime.Gosched()

	if sock.Poll(c.Conn).HungUp { // the caller gave up while its hello was queued
		return 0, io.EOF
	}

	return n, nil
}

// Write implements net.Conn.
func (c *handshakeConn) Write(b []byte) (int, error) {
	if c.awaitsHello {
		c.awaitsHello = false
		_ = c.SetReadDeadline(time.Time{})
	}

	c.Answer()
	return c.Conn.Write(b)
}
