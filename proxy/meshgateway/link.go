package meshgateway

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy/detect"
	"github.com/meshd/meshd/proxy/internal/liveness"
	"github.com/meshd/meshd/proxy/sock"
	"github.com/meshd/meshd/proxy/tlsrecord"
)

// The size of a TLS record header, and the maximum size of a plaintext record (RFC 8446, section 5.1).
const (
	recordHeader = 5
	maxRecord    = 16 << 10
)

var errRefused = errors.New("the mesh gateway is not accepting more links")

// link is one connection between two gateways. It is idle until one side, fixed for the link's
// lifetime, opens a target. It then forwards that one connection, and closes with it.
type link struct {
	gateway *Gateway
	peer    *peer
	dialer  *dialer // nil if it was accepted
	socket  *sock.Conn
	conn    *tlsrecord.Conn
	opens   bool
	node    string // the node at the other end

	key, roots ca.Hash   // the other end's key, and the roots that it was verified against
	until      time.Time // when its certificate expires
	cancel     context.CancelFunc
	canceled   <-chan struct{}
	returned   chan struct{} // closed by the goroutine that took it from peer.free

	// Guarded by Gateway.mu.
	busy    bool
	counted bool // counted among its dialer's spare links
	heard   time.Time

	liveness     *liveness.Link
	inner        *innerConn // nil until the link forwards a connection
	missingSince time.Time  // see gatewayDown
	closeAt      time.Time  // see closeDue
	shutdownAt   time.Time  // see shutdownDue
}

// run serves the link. It returns nil if the link was used, or closed by this side.
func (l *link) run(ctx context.Context, cs tls.ConnectionState) (err error) {
	ctx, l.cancel = context.WithCancel(ctx)
	defer l.cancel()
	defer context.AfterFunc(ctx, func() { sock.Reset(l.socket) })()
	l.canceled, l.returned = ctx.Done(), make(chan struct{})
	if err := l.enter(cs.PeerCertificates); err != nil {
		return err
	}
	defer l.leave()
	if l.dialer == nil {
		err = send(l.conn, message{Node: l.peer.node})
	}
	if err == nil && l.opens {
		err = l.offer()
	} else if err == nil {
		err = l.answer(ctx)
	}
	if ctx.Err() != nil {
		return nil // it was closed on purpose
	}
	return err
}

// enter registers the link and then verifies it again: the plan may have changed since its handshake.
func (l *link) enter(chain ca.Chain) error {
	g, p := l.gateway, l.peer
	g.mu.Lock()
	plan := g.plan.Load()
	if p.closed || len(p.links) >= plan.links {
		g.mu.Unlock()
		return errRefused
	}
	l.key, l.until, l.roots = ca.KeyOf(chain[0]), chain[0].NotAfter, plan.bundle.Hash(p.theirs.TrustDomain)
	l.liveness = g.liveness.Watch(l.socket)
	p.linked = true
	p.links[l], l.heard, p.heard = struct{}{}, time.Now(), time.Now()
	g.mu.Unlock()
	_, _, err := ca.VerifyPeer(plan.bundle, chain.DER(), time.Now(), x509.ExtKeyUsageClientAuth, ca.Expect(p.theirs))
	if err != nil {
		l.leave()
	}
	return err
}

func (l *link) leave() {
	l.gateway.mu.Lock()
	defer l.gateway.mu.Unlock()

	delete(l.peer.links, l)
}

// alive records a message from the other end, and reports whether the link is still needed.
func (l *link) alive(roundTrip time.Duration) bool {
	l.gateway.mu.Lock()
	defer l.gateway.mu.Unlock()
	p := l.peer
	if l.heard, p.heard = time.Now(), time.Now(); roundTrip > 0 {
		p.roundTrip = (3*cmp.Or(p.roundTrip, roundTrip) + roundTrip) / 4
	}
	if l.dialer == nil {
		return true
	}

	l.dialer.heard, l.dialer.pause = l.heard, 0
	if l.linkPool().spare > l.linkPool().wanted {
		l.uncount()
	}
	return l.counted
}

// use marks the link as busy, unless it was canceled while idle. A canceled link's socket is reset a
// moment later, which would break any connection that it had accepted in the meantime.
func (l *link) use(waiting int) error {
	l.gateway.mu.Lock()
	defer l.gateway.mu.Unlock()
	select {
	case <-l.canceled:
		return context.Canceled
	default:
	}
	if l.busy = true; l.dialer != nil {
		l.dialer.heard = time.Now()
		l.linkPool().demand(waiting)
		l.uncount()
	}
	return nil
}

// offer waits for the link to be taken. It is not offered while a ping is outstanding, so a silent gateway gets no connections.
func (l *link) offer() error {
	for {
		select {
		case l.peer.free <- l:
			<-l.returned
			return nil
		case <-l.canceled:
			return nil
		case <-time.After(pingInterval - rand.N(pingInterval/2)): //nolint:gosec // no secrecy needed
		}
		began := time.Now()
		if _, err := ask(l.conn, message{}, linkTimeout); err != nil || !l.alive(time.Since(began)) {
			return err
		}
	}
}

// open requests a target. The other side responds twice, so that a dead link can be distinguished from a slow host.
func (l *link) open(target Target, timeout time.Duration) (message, error) {
	waiting := int(l.peer.waiting.Load())
	if err := l.use(waiting); err != nil {
		return message{}, err
	}
	if _, err := ask(l.conn, message{Target: target, Waiting: waiting}, timeout); err != nil {
		return message{}, err
	}
	l.alive(0)
	answer, err := receive(l.conn, linkTimeout)
	if answer.Result != carried && answer.Result != notExported {
		return message{Result: unreachable, TimedOut: answer.TimedOut}, err
	}
	return message{Result: answer.Result}, err
}

// answer is the remote counterpart of offer and open.
func (l *link) answer(ctx context.Context) error {
	for {
		m, err := receive(l.conn, pingInterval+linkTimeout)
		opened := err == nil && m.Target != (Target{})
		if opened { // before responding: a new plan closes idle links, and the other end then tries the next one
			err = l.use(m.Waiting)
		}
		if err == nil {
			err = send(l.conn, message{})
		}
		if err == nil && opened {
			l.deliver(ctx, m.Target)
			return nil
		}
		if err != nil || !l.alive(0) {
			return err
		}
	}
}

// deliver connects the link to a proxy in this mesh.
func (l *link) deliver(ctx context.Context, target Target) {
	g := l.gateway
	count := func(r result) message {
		g.metrics.connections.WithLabelValues(l.peer.name, "inbound", string(r)).Inc()
		return message{Result: r}
	}
	at := g.plan.Load().targets[target]
	if !slices.Contains(at.to, l.peer.name) {
		_ = send(l.conn, count(notExported))
		return
	}
	conn, err := g.near.TCP(ctx, at.address)
	if err != nil {
		failure := count(unreachable)
		failure.TimedOut = isTimeout(err)
		_ = send(l.conn, failure)
		return
	}
	defer func() { _ = conn.Close() }()
	if send(l.conn, message{Result: carried}) != nil {
		return
	}
	// That port also serves the host's other services, which must stay invisible to the peer mesh.
	_ = l.conn.SetReadDeadline(time.Now().Add(OpenTimeout))
	hello, err := readFramed(l.conn, recordHeader, maxRecord)
	if err != nil {
		return
	}
	if name, _ := detect.ServerName(hello); string(name) != target.ServerName {
		count(notExported)
	} else if _, err := conn.Write(hello); err == nil {
		count(carried)
		l.splice(conn, l.peer.theirs, target)
	}
}

// splice copies between the link and a connection inside this mesh, until both directions have ended. source has requested the
// connection. target is zero if inner leads to the caller.
func (l *link) splice(inner *sock.Conn, source spiffe.ID, target Target) {
	l.gateway.mu.Lock()
	l.inner = &innerConn{
		liveness: l.gateway.liveness.Watch(inner), address: inner.RemoteAddr().String(),
		source: source, target: target, since: time.Now(),
	}
	l.gateway.mu.Unlock()

	_, _ = inner.SetDeadline(time.Time{}), l.conn.SetDeadline(time.Time{})
	ended := make(chan struct{}, 2)
	run := func(dst, src stream, way string) {
		forward(dst, src, l.gateway.metrics.bytes.WithLabelValues(l.peer.name, way))
		ended <- struct{}{}
	}
	go run(l.conn, inner, "sent")
	go run(inner, l.conn, "received")
	for left, canceled := 2, l.canceled; left > 0; {
		select {
		case <-ended:
			left--
		case <-canceled:
			canceled = nil
			sock.Reset(inner)
		}
	}
}
