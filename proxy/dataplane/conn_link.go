package dataplane

import (
	"cmp"
	"context"
	"crypto/tls"
	"log/slog"
	"net/netip"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/internal/appdial"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/internal/share"
	"github.com/meshd/meshd/proxy/meshlink"
	"github.com/meshd/meshd/proxy/ratelimit"
	"github.com/meshd/meshd/proxy/sock"
	"github.com/meshd/meshd/proxy/tlsrecord"
)

// The destination's limits on kept links. Its timeouts are longer than the caller's, so the caller normally closes a link first.
const (
	maxIdleInboundLinks = 2048
	inboundLinkIdle     = link.IdleTimeout + 30*time.Second
	inboundLinkAge      = 2 * link.MaxAge
)

// inboundLink is an authenticated connection on the mesh port. Its identities are immutable, so every session that it carries has the
// same caller and the same instance.
type inboundLink struct {
	socket    *sock.Conn
	auth      *link.Auth
	source    spiffe.ID
	name      string // the server name
	listener  string
	inherited bool // see share.Permit
	user      share.User
	consul    *consulCaller // nil unless the caller used a Consul name

	idleAtAge atomic.Int64 // of a kept link: its age when its last session ended
}

// authenticate fills in l after a handshake that started under the snapshot begun.
func (l *inboundLink) authenticate(links *link.Manager, conn *tlsrecord.Conn, cs *tls.ConnectionState, begun, current *snapshot) (err error) {
	if l.source, err = ca.PeerID(*cs); err != nil {
		return err
	}
	l.name = cs.ServerName
	var own *ca.Leaf
	for _, s := range [...]*snapshot{begun, current} { // the instance may have been added during the handshake
		if in := s.inbounds[l.name]; in != nil {
			own = cmp.Or(own, in.leaf)
		}
	}
	handshake := link.Handshake{Conn: conn, State: cs, Role: meshlink.Destination, Peer: l.source, Own: own, TrustEpoch: begun.trustEpoch}
	l.auth, err = links.NewAuth(handshake, links.Liveness.Watch(l.socket))
	l.user = share.User{Service: l.auth.Proof().OwnID(), Caller: l.source}
	return err
}

// newConnection returns the table entry for one of the link's streams.
func (l *inboundLink) newConnection(t *connTable, permit *share.Permit, accepted link.Stream) *connection {
	c := t.newConnection(flow.Inbound)
	c.permit = permit
	c.consul = l.consul
	c.source, c.sourceKey, c.name, c.stream = l.source, ratelimit.SourceKey(l.source), l.name, accepted
	c.origin = appdial.Origin{Remote: addrPort(l.socket.RemoteAddr()).Addr(), Local: addrPort(l.socket.LocalAddr()).Addr()}
	if l.consul != nil {
		c.origin.Relayed = netip.IPv6Loopback() // Traefik is an ingress gateway too, but doesn't relay its client's address
	}
	return c
}

// reusable reports whether the link may accept another session under s.
func (l *inboundLink) reusable(now time.Time, s *snapshot) bool {
	in := s.inbounds[l.name]
	return in != nil && in.Service == l.auth.Proof().OwnID() && l.auth.Reusable(now, s.trust(), inboundLinkAge)
}

// sending reports whether the last session's data is still waiting for a slow client. The link then stays open even if it can't be
// reused, because a renewal frame that arrived after the close would make the kernel discard that data.
func (l *inboundLink) sending() bool { return l.socket.Unsent() }

// serveKeptLink serves the TCP sessions of a link one after another. Each is admitted, counted and recorded like a new
// connection. It takes ownership of permit, which is the first session's.
func (p *Plane) serveKeptLink(ctx context.Context, l *inboundLink, begun *snapshot, permit *share.Permit) {
	p.tasks.Add(1) // between sessions, the listeners don't count this goroutine
	defer p.tasks.Done()
	stop := context.AfterFunc(ctx, l.auth.Frames.Close) // no table has the link yet

	// An outage can delay the first session, but it must not start on an expired certificate.
	session, err := l.auth.Frames.Accept(earlier(time.Now().Add(kernelConnectTimeout), l.auth.Proof().Until))
	if stop(); err != nil { // the caller has given up, or violated the protocol
		p.log.LogAttrs(ctx, slog.LevelDebug, "link closed before its first session", slog.String("source", l.source.String()), slog.Any("error", err))
		p.listeners.release(permit)
	}

	p.serveKeptSessions(ctx, l, session, begun, permit)
}

// serveKeptSessions serves session, which may be nil, and those that follow it. It then closes the link.
func (p *Plane) serveKeptSessions(ctx context.Context, l *inboundLink, session *meshlink.Session, begun *snapshot, permit *share.Permit) {
	for session != nil {
		open := session.Opened()
		alpn := link.TCP
		if open.Receipt {
			alpn = link.TCPReceipt
		}
		c := l.newConnection(&p.conns, permit, l.auth.SessionStream(session))
		c.origin.Relayed, c.origin.Dialed = open.Client, open.Dialed
		c.tentative = open.Tentative && open.Receipt
		done := func() { p.listeners.release(c.permit) }
		if open.Ticket != 0 {
			reservationHandler{p}.serve(ctx, c, begun, open.Ticket)
			done()
		} else if p.serveInbound(ctx, c, begun, l.socket, alpn, done); c.movableSession == nil && c.tunneled {
			return // an HTTP server has taken over the session, and its link
		}
		if c.movableSession != nil && c.movableSession.Moved() {
			p.resumeKeptLink(ctx, l, c, session)
			return
		}
		if !c.releaseKept(session) {
			return
		}
		session, begun, permit = p.nextSession(ctx, l)
	}
	l.auth.Frames.Close()
}

// resumeKeptLink continues serveKeptSessions on a new goroutine, after a session that has moved has ended.
func (p *Plane) resumeKeptLink(ctx context.Context, l *inboundLink, c *connection, moved *meshlink.Session) {
	resume := func() {
		if c.releaseKept(moved) {
			session, begun, permit := p.nextSession(ctx, l)
			p.serveKeptSessions(ctx, l, session, begun, permit)
		}
	}

	c.afterSession(func() { p.tasks.Go(resume) })
}

// releaseKept ends the connection's session, and reports whether its link is ready for another one.
func (c *connection) releaseKept(session *meshlink.Session) bool {
	c.hold(0, nil) // a review that still has c must not reset the next session

	ready := session.Release(link.DoneTimeout)
	if ready && c.detected { // an HTTP server has had the link, and may not be done with it
		c.stream.Auth().Frames.Close()
		return false
	}

	return ready
}

// nextSession waits for the caller to reuse an idle link, and returns a nil session if the link must be closed instead. Closing it
// is always safe: the caller has sent no data yet, and falls back to a new connection, which is refused with a reason if necessary.
func (p *Plane) nextSession(ctx context.Context, l *inboundLink) (session *meshlink.Session, s *snapshot, next *share.Permit) {
	l.idleAtAge.Store(int64(time.Since(l.auth.Opened)))
	idle := &p.conns.idleLinks
	idle.Add(l) // first, so that a concurrent plan change or drain either finds the link, or is seen below
	now := time.Now()
	wanted := !p.shutdown.draining.Load() && l.reusable(now, p.plan.current())
	if p.shutdown.ended.Load() || !wanted && !l.sending() {
		idle.Remove(l)
		return nil, nil, nil
	}

	for _, oldest := range idle.Evict(min(p.shares.IdleLinkBudget(), maxIdleInboundLinks), (*inboundLink).sending) {
		oldest.auth.Frames.Close()
	}

	session, err := l.auth.Frames.Accept(now.Add(inboundLinkIdle))
	if !idle.Remove(l) || err != nil {
		return nil, nil, nil
	}
	if s = p.plan.current(); !l.reusable(time.Now(), s) {
		return nil, nil, nil
	}
	next = p.listeners.readmit(ctx, l)
	if next == nil {
		return nil, nil, nil
	}
	return session, s, next
}

// closeIdleLinks closes the idle inbound links for which keep returns false.
func (t *connTable) closeIdleLinks(keep func(*inboundLink) bool) {
	for _, l := range t.idleLinks.All() {
		if !keep(l) && t.idleLinks.Remove(l) { // otherwise, a session has just started
			l.auth.Frames.Close()
		}
	}
}

// readmit counts a session on a kept link, or a channel, as a connection that the listener has accepted. It returns nil if the listener is
// closed, or if the link's user has no room.
func (ls *listeners) readmit(ctx context.Context, from *inboundLink) *share.Permit {
	ls.mu.RLock()
	l := ls.byName[from.listener]
	if l == nil {
		ls.mu.RUnlock()
		return nil
	}

	p := ls.reserve(l)
	ls.mu.RUnlock()

	p.Inherited = from.inherited && time.Since(from.auth.Opened) < time.Second // later streams haven't waited for the link

	if p.Acquire(ctx, from.user) != "" {
		ls.release(p)
		return nil
	}

	return p
}
