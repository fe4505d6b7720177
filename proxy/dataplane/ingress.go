package dataplane

import (
	"cmp"
	"context"
	"crypto/tls"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/netip"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/meshd/meshd/catalog/gateway"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/certstore"
	"github.com/meshd/meshd/proxy/detect"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/http2"
	"github.com/meshd/meshd/proxy/ingress"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/internal/splice"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/proxyproto"
	"github.com/meshd/meshd/proxy/sock"
	"github.com/meshd/meshd/proxy/tlsrecord"
)

const (
	// floodPause delays each rejection of a flooding client. maxStalled limits how many connections are held open for that delay.
	floodPause = time.Second
	maxStalled = 256
	// maxServerName is the maximum length of a DNS name.
	maxServerName = 253
	// needsTLS is the response to a plaintext request on an HTTPS listener, which usually comes from a misconfigured load balancer.
	needsTLS = "HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nContent-Length: 22\r\nConnection: close\r\n\r\nThis port needs HTTPS\n"
)

// ingressConn is the extra state of a connection from outside the mesh. Reviews read it once the connection is forwarding traffic.
type ingressConn struct {
	peer     ingress.Peer
	called   netip.AddrPort
	protocol gateway.Protocol
	alpn     string
	servers  servers
	// socket is the remote address of the connection. Unlike peer, it never comes from a PROXY header.
	socket     netip.Addr
	socketText []byte
	// sslRequest is set if the client is a PostgreSQL client that asked for TLS before its handshake.
	sslRequest bool
	// site is the site that admitted a TCP session. Reviews may read it once connection.cluster is set.
	site *ingress.Site
	// handshake is a full TLS handshake, until the client uses the connection.
	handshake atomic.Pointer[ingress.Handshake]
}

// finishHandshake reports, once, whether the client used the connection after its TLS handshake.
func (in *ingressConn) finishHandshake(used bool) {
	if in.handshake.Load() != nil {
		in.handshake.Swap(nil).Finish(used, time.Now())
	}
}

// serveIngress serves one connection to a gateway.
func (p *Plane) serveIngress(ctx context.Context, nc *sock.Conn, listener string) {
	plan := &p.plan.current().ingress
	l := plan.listeners[listener]
	if l == nil {
		sock.Reset(nc)
		return
	}
	c := p.conns.newConnection(flow.Outbound)
	c.listener, c.source = listener, l.of.Source
	c.permit = permitOf(ctx)
	c.ingress = &ingressConn{peer: ingress.NewPeer(addrPort(nc.RemoteAddr())), called: addrPort(nc.LocalAddr()), protocol: l.Protocol, servers: plan.servers}
	c.ingress.socket = c.ingress.peer.Address.Addr()
	c.ingress.socketText = c.ingress.socket.AppendTo(nil)
	c.hold(0, nc)
	p.conns.enter(c)
	defer p.conns.leave(c)
	defer c.ingress.peer.Disconnect()

	client, cause, err := p.ingress.acceptClient(c, l, nc)
	hungUp := errors.Is(err, io.EOF) || errors.Is(err, syscall.ECONNRESET)
	switch {
	case hungUp && c.serverName == "", p.shutdown.ended.Load(): // a port probe; HAProxy's probes end with a reset
		_ = nc.Close()
	case cause != "":
		p.ingress.refuseClient(ctx, c, l, l.HandshakeSite(c.serverName), cause, err)
	case c.ingress.alpn == certstore.ALPN: // the handshake itself completed the ACME challenge
		_ = client.Close()
	case l.Protocol.IsHTTP():
		if l.Trusts(&c.ingress.peer) {
			c.ingress.servers = plan.proxyServers
		}
		p.serveIngressHTTP(ctx, c, nc, client)
		c.ingress.finishHandshake(false)
	default:
		c.ingress.finishHandshake(true)
		p.serveIngressTCP(ctx, c, client)
	}
}

// acceptClient handles everything that precedes the client's data: the PROXY header, connection checks and TLS.
func (s *ingressShared) acceptClient(c *connection, l *ingressListener, nc *sock.Conn) (client sock.Duplex, cause ingress.Cause, err error) {
	_ = nc.SetDeadline(c.started.Add(s.timeout))
	defer func() { _ = nc.SetDeadline(time.Time{}) }()
	in := c.ingress
	if l.Balancers.Has(in.peer.Address.Addr()) {
		if err := in.readProxyHeader(nc); err != nil {
			return nil, ingress.BadProxyHeader, err
		}
	}
	if cause := l.Connect(&in.peer); cause != "" { // before the handshake, which is the expensive part
		return nil, cause, nil
	}
	if l.Protocol == gateway.TLS || l.Protocol == gateway.Passthrough {
		if in.sslRequest, err = negotiatePostgres(nc); err != nil {
			return nil, ingress.BadHandshake, err
		}
	}
	name, presented := "", false
	if client = nc; l.Protocol == gateway.Passthrough {
		name, err = peekServerName(nc)
	} else if l.Protocol.EndsTLS() {
		during := &handshakeConn{Conn: nc, Turn: s.handshakes.Turn(in.peer.Address.Addr())}
		session, state, failed := tlsrecord.Accept(during, l.tls)
		during.End()
		client, name, in.alpn, err = session, state.ServerName, state.NegotiatedProtocol, failed
		presented = !state.DidResume && in.alpn != certstore.ALPN
	}
	switch c.serverName = strings.Clone(strings.ToLower(cut(name, maxServerName))); {
	case errors.Is(err, certstore.ErrNoCertificate):
		return nil, ingress.NoCertificate, err
	case err != nil:
		return nil, ingress.BadHandshake, err
	case presented:
		in.handshake.Store(l.Handshaken(&in.peer, c.serverName, s.certificates, time.Now()))
	}

	return client, "", nil
}

func (in *ingressConn) readProxyHeader(nc *sock.Conn) error {
	var header proxyproto.Header
	var size int
	err := peekUntil(nc, func(b []byte) (whole bool, err error) {
		header, size, err = proxyproto.Parse(b)
		return size > 0, err
	})
	if err != nil {
		return err
	}
	if header.From.IsValid() {
		in.peer, in.called = ingress.NewPeer(header.From), header.To
	}
	_, err = io.ReadFull(nc, make([]byte, size))
	return err
}

var errNoHello = errors.New("the client did not start a TLS handshake")

// peekServerName returns the name in a client's ClientHello, which may come in several packets and records; "" if it has none.
func peekServerName(nc *sock.Conn) (name string, err error) {
	const handshakeRecord = 22
	err = peekUntil(nc, func(b []byte) (bool, error) {
		if b[0] != handshakeRecord {
			return false, errNoHello
		}
		found, ok := detect.ServerName(b)
		name = strings.TrimSuffix(string(found), ".")
		return ok || detect.Missing(b) == 0, nil
	})
	return name, err
}

// peekUntil calls enough with the bytes received so far, without consuming them, until it returns true. It holds no buffer while waiting.
func peekUntil(nc *sock.Conn, enough func([]byte) (bool, error)) error {
	raw, err := nc.SyscallConn()
	if err != nil {
		return err
	}
	waited := raw.Read(func(fd uintptr) (done bool) {
		borrowed := splice.Buffers.Get()
		defer borrowed.Release()
		buf := borrowed.B
		closed := sock.ClosedByPeer(fd) // first: bytes may come with the end
		if n, _ := sock.Look(fd, buf); n > 0 {
			done, err = enough(buf[:n])
		}
		if !done && err == nil && closed {
			err = io.EOF
		}
		return done || err != nil
	})
	return errors.Join(waited, err)
}

// refuseClient ends a connection that the gateway does not admit. site and err may be nil.
func (s *ingressShared) refuseClient(ctx context.Context, c *connection, l *ingressListener, site *ingress.Site, cause ingress.Cause, err error) {
	s.countRefusal(l, site, ingress.Rejection{Cause: cause, Peer: &c.ingress.peer, Host: c.serverName})
	s.telemetry.logConnection(c, 0, 0, Reason(cause), flow.Cut{})
	s.log.LogAttrs(ctx, slog.LevelDebug, "ingress gateway rejected a connection", slog.String("listener", c.listener),
		slog.Any("client", c.ingress.peer.Address), slog.String("reason", string(cause)), slog.Any("error", err))
	if l.Floods(&c.ingress.peer) {
		if s.stalled.Add(1) <= maxStalled {
			<-time.After(floodPause)
		}
		s.stalled.Add(-1)
	}
	if e, ok := errors.AsType[tls.RecordHeaderError](err); ok && e.Conn != nil && l.Protocol.IsHTTP() && detect.Of(e.RecordHeader[:]) != detect.Opaque {
		_, _ = io.WriteString(c.sides[0], needsTLS) // it fits into the empty buffer of the socket
	}
	if cause == ingress.BadHandshake || cause == ingress.NoCertificate {
		_ = c.sides[0].Close() // a reset could overtake the alert
		return
	}
	sock.Reset(c.sides[0])
}

func (p *Plane) serveIngressHTTP(ctx context.Context, c *connection, nc *sock.Conn, client sock.Duplex) {
	in, v := c.ingress, v1
	if in.alpn == link.HTTP2 {
		v = v2
	} else if in.protocol == gateway.HTTP {
		s := p.sniff(c, nc, nil, anyHTTP)
		is := s.wait(min(p.limits.IdleTimeout, ingressStallTimeout))
		if s.end(); is == isLeaving || is == undecided {
			_ = nc.Close()
			return
		}
		v = s.version()
	}
	// Don't default to our own address for a request without a host: a redirect would reveal it.
	p.serveHTTP(ctx, c, v, client, l7.ConnInfo{
		Source: c.source, Scheme: string(in.protocol), Authority: cmp.Or(c.serverName, "unknown.invalid"), Public: true, OpaquePaths: true, User: c,
	})
}

// throttleFlooder throttles a client whose connection was closed for a frame flood. Otherwise it would just continue on a new connection.
func (c *connection) throttleFlooder(s *snapshot, err error) {
	if e, ok := errors.AsType[*http2.ConnError](err); ok && e.Code == http2.EnhanceYourCalm {
		if l := c.ingressListener(s); l != nil {
			l.Penalize(&c.ingress.peer)
		}
	}
}

func (p *Plane) serveIngressTCP(ctx context.Context, c *connection, client sock.Duplex) {
	in, l := c.ingress, c.ingressListener(p.plan.current())
	if l == nil {
		sock.Reset(client)
		return
	}
	site, cause := l.AdmitSession(&in.peer, c.serverName)
	if cause != "" {
		p.ingress.refuseClient(ctx, c, l, site, cause, nil)
		return
	}
	in.site = site
	route := l.of.sites[site.ID].choices[0].upstreamRoute
	if c.follow(route); route.cluster.Denied != "" {
		c.observeDenied(route, nil)
	}
	server, done, reason := p.meshDialer.connect(withRelayedClient(ctx, in), c, route)
	if reason != "" {
		p.ingress.acceptedBy(l, site, c.sessionResult(refusalVerdict(reason))).Session()
		p.telemetry.refuse(ctx, c, reason)
		sock.Reset(client)
		return
	}
	defer done()
	c.hold(1, server)
	if site.SendProxyProtocol {
		_, _ = server.Write(proxyproto.Append(nil, in.peer.Address, in.called)) // the session finds out if the connection is broken
	}
	if in.sslRequest && in.protocol == gateway.Passthrough {
		if err := replaySSLRequest(server, p.ingress.timeout); err != nil {
			c.cause, c.dialErr = err.Error(), err
			p.ingress.acceptedBy(l, site, c.sessionResult(flow.Failed)).Session()
			p.telemetry.refuse(ctx, c, ReasonConnect)
			sock.Reset(server)
			sock.Reset(client)
			return
		}
	}
	p.ingress.acceptedBy(l, site, c.sessionResult(flow.Passed)).Session()
	l.SessionOpened(site, &in.peer, c.serverName, p.ingress.certificates)
	sessionOwner{c}.splice(p, client, server)
}

// ingressListener returns nil if the listener is gone, or needs new connections.
func (c *connection) ingressListener(s *snapshot) *ingressListener {
	if l := s.ingress.listeners[c.listener]; l != nil && l.Protocol == c.ingress.protocol {
		return l
	}
	return nil
}

// reviewIngress is review for an ingress gateway client: address lists apply to open connections. The destination enforces intentions.
func (c *connection) reviewIngress(now time.Time, s *snapshot) (reason Reason, streams int) {
	l := c.ingressListener(s)
	overdue, streams := c.reviewRemoval(now, l)
	switch {
	case s.denies(c.cluster):
		return ReasonPolicyChanged, 0
	case c.http == nil && c.holderLostRole(s):
		return ReasonRoleLost, 0
	case overdue:
		return ReasonRemoved, 0
	case l == nil:
		c.drainLocked()
		return "", streams
	case c.cluster != "" && l.BarsSession(&c.ingress.peer, c.serverName):
		return ReasonPolicyChanged, 0
	}
	for r := c.requests; r != nil; r = r.after {
		if !r.passed.Load() || r.cut || !l.Bars(&r.ingress.edge) {
			continue
		}
		if !c.shared {
			return ReasonPolicyChanged, 0
		}
		r.Cancel(l7.PolicyChanged)
		r.cut = true
		streams++
	}
	return "", streams
}

// reviewRemoval reports whether a connection has outlived its listener or its site by proxy.LingerTime. Normally, lingerWindow closes it
// before that. HTTP/2 streams are canceled individually and counted, because their connection may also serve other sites. l may be nil.
// c.mu must be held.
func (c *connection) reviewRemoval(now time.Time, l *ingressListener) (overdue bool, streams int) {
	removed := l == nil || c.cluster != "" && !l.Serves(c.serverName, c.ingress.site)
	for r := c.requests; r != nil; r = r.after {
		if !r.passed.Load() || r.cut {
			continue
		}
		in := r.ingress
		switch gone := l == nil || !l.Serves(in.edge.Host, in.edge.Site); {
		case c.shared && trackRemoval(&in.left, gone, now):
			r.Cancel(abortReason(ReasonRemoved))
			r.cut, in.overdue = true, true
			streams++
		case !c.shared && gone:
			removed = true
			retire(c.http) // a later request for another site must not inherit the deadline
		}
	}
	return trackRemoval(&c.left, removed, now), streams
}

// trackRemoval sets or clears the time of a removal, and reports whether proxy.LingerTime has passed since then.
func trackRemoval(since *time.Time, removed bool, now time.Time) (overdue bool) {
	if !removed {
		*since = time.Time{}
	} else if since.IsZero() {
		*since = now
	}
	return removed && now.Sub(*since) >= proxy.LingerTime
}

const (
	// alpnPostgres must be negotiated when a PostgreSQL client starts TLS without an SSLRequest (sslnegotiation=direct).
	alpnPostgres       = "postgresql"
	postgresSSLRequest = "\x00\x00\x00\x08\x04\xd2\x16\x2f"
	// postgresAccept and postgresDecline are the responses to a request for encryption.
	postgresAccept  = 'S'
	postgresDecline = 'N'
	// postgresNeedsTLS holds the fields of an ErrorResponse. PostgreSQL uses the same SQLSTATE when pg_hba.conf requires TLS.
	postgresNeedsTLS = "SFATAL\x00VFATAL\x00C28000\x00Mthis gateway requires TLS: connect by hostname with sslmode=require or sslmode=verify-full\x00\x00"
)

var (
	errPostgresPlaintext = errors.New("the PostgreSQL client did not request TLS, so it sent no server name")
	errPostgresCancel    = errors.New("an unencrypted PostgreSQL cancel request has no server name to route by")
	errPostgresGSS       = errors.New("the PostgreSQL client requested GSSAPI encryption twice")
	errPostgresNoTLS     = errors.New("the database declined TLS: enable ssl in PostgreSQL, or use a tls listener instead of passthrough")
)

// negotiatePostgres handles the plaintext packets that a PostgreSQL client sends before its TLS handshake, and reports whether the client
// sent an SSLRequest. It consumes nothing from other clients. It never reads past a packet, so any bytes that were injected after
// the SSLRequest go to the TLS handshake and fail it.
func negotiatePostgres(nc *sock.Conn) (sslRequest bool, err error) {
	for range 2 { // a client with Kerberos credentials asks for GSSAPI encryption first
		var packet detect.PostgresPacket
		var size int
		err := peekUntil(nc, func(b []byte) (bool, error) {
			packet, size = detect.Postgres(b)
			return packet != detect.PostgresUndecided, nil
		})
		if err != nil || packet == detect.NotPostgres {
			return false, err
		}
		// Closing a socket with unread data sends a reset, which could overtake the error response.
		if _, err := io.CopyN(io.Discard, nc, int64(size)); err != nil {
			return false, err
		}
		switch packet {
		case detect.PostgresSSLRequest:
			_, err := nc.Write([]byte{postgresAccept})
			return true, err
		case detect.PostgresGSSRequest:
			if _, err := nc.Write([]byte{postgresDecline}); err != nil {
				return false, err
			}
		case detect.PostgresCancel:
			return false, errPostgresCancel
		default:
			response := binary.BigEndian.AppendUint32([]byte{'E'}, uint32(4+len(postgresNeedsTLS)))
			_, _ = nc.Write(append(response, postgresNeedsTLS...)) // the client is rejected either way
			return false, errPostgresPlaintext
		}
	}
	return false, errPostgresGSS
}

// replaySSLRequest repeats a passthrough client's SSLRequest to the database, which then expects the client's TLS handshake.
// The gateway had to accept the request itself, because the server name that selects the database arrives only afterward.
func replaySSLRequest(server sock.Duplex, timeout time.Duration) error {
	timer := time.AfterFunc(timeout, func() { sock.Reset(server) })
	var response [1]byte
	_, err := io.WriteString(server, postgresSSLRequest)
	if err == nil {
		_, err = io.ReadFull(server, response[:])
	}
	switch {
	case !timer.Stop():
		return fmt.Errorf("the database did not respond to the SSLRequest within %s", timeout)
	case err != nil:
		return fmt.Errorf("send the SSLRequest to the database: %w", err)
	case response[0] != postgresAccept:
		return errPostgresNoTLS
	default:
		return nil
	}
}
