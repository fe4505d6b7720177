package dataplane

import (
	"context"
	"net"
	"net/netip"
	"strconv"
	"sync"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy/dial"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/internal/appdial"
	"github.com/meshd/meshd/proxy/internal/httppool"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/sock"
)

// A reservation gives one HTTP client of an adopted address its own connection to the application, as it has without the mesh. Its
// session carries no requests. They arrive on ordinary links with the reservation's ticket, and are authorized as usual.

const (
	ticketBase = 16
	// noticeAppClosed is the only data after the receipt. It says that the application has closed the connection while it was idle.
	noticeAppClosed = 1
	// reservedIdleTimeout leaves it to the client or the application to close an idle connection, so that the other one learns of it.
	reservedIdleTimeout = 24 * time.Hour
)

// reservationKey includes the caller, so that a ticket is worthless to other services and hosts.
type reservationKey struct {
	source spiffe.ID
	remote netip.Addr
	ticket uint64
}

// reservations holds the destination's open reservations. The zero value is ready to use.
type reservations struct {
	byKey   sync.Map // of *reservation, by reservationKey
	hangups sock.Hangups
}

// poolsFor returns the connections that are reserved for a request, or nil.
func (all *reservations) poolsFor(r *request) *httppool.Pools {
	ticket, _ := strconv.ParseUint(view(r.ex.Mesh.Ticket), ticketBase, 64) // an invalid one matches nothing
	found, _ := all.byKey.Load(reservationKey{r.conn.source, r.conn.origin.Remote, ticket})

	reserved, ok := found.(*reservation)
	if !ok {
		return nil
	}

	if reserved.app != r.in.app { // the plan has changed how the application is dialed
		reserved.Drain()
		return nil
	}

	return &reserved.pools
}

// reservation is the destination's side of a reservation. It implements httpConn, so drains and reviews end it like an HTTP connection.
type reservation struct {
	app     *appdial.App
	pools   httppool.Pools
	session sock.Duplex
	dialed  time.Time

	mu        sync.Mutex
	unused    net.Conn // the first connection, until a request takes it
	stopWatch func()   // for the newest connection
	appClosed bool
	ended     bool
}

// isReservation reports whether c is a reservation, which holds a socket to the application even if it is a channel.
func (c *connection) isReservation() bool {
	c.mu.Lock()
	defer c.mu.Unlock()

	_, ok := c.http.(*reservation)

	return ok
}

// reservationHandler serves the reservations of other proxies.
type reservationHandler struct{ p *Plane }

// serve serves a reservation until either proxy ends it.
func (h reservationHandler) serve(ctx context.Context, c *connection, begun *snapshot, ticket uint64) {
	session := c.stream.Conn()
	c.hold(0, session)
	h.p.conns.enter(c)
	defer h.p.conns.leave(c)

	in := h.admitCaller(ctx, c, begun)
	if in == nil {
		c.stream.Reject(link.ReceiptDenied)
		return
	}

	app, err := c.dialApp(dial.Tentatively(ctx), &h.p.appDialer, in, nil) // the first request completes the handshake
	if err != nil {
		// Only the caller counts this. A rejected session here would make reports prefer this side's counts, which lack lost requests.
		h.p.telemetry.recordSession(c, flow.Failed, ReasonConnect, 0, 0, false)
		c.rejectAfterDial(link.TCPReceipt, err)

		return
	}

	reserved := h.newReservation(c, in, app)
	key := reservationKey{c.source, c.origin.Remote, ticket}
	h.p.reservations.byKey.Store(key, reserved)
	defer h.p.reservations.byKey.CompareAndDelete(key, reserved)

	c.mu.Lock()
	c.http, c.maxAge = reserved, 0
	c.mu.Unlock()

	if h.p.shutdown.draining.Load() {
		reserved.Drain()
	}

	_ = reserved.Serve(ctx) // the caller's requests don't depend on it
}

// admitCaller returns the port's route if the application may be dialed for the caller, and otherwise nil. A rejection isn't
// recorded, because the caller's requests will be.
func (h reservationHandler) admitCaller(ctx context.Context, c *connection, begun *snapshot) *inboundRoute {
	alpn := link.HTTP2
	if in := begun.inbounds[c.name]; in != nil && in.Protocol == catalog.ProtocolHTTP {
		alpn = link.HTTP1
	}

	in, _, reason := h.p.admit(ctx, c, begun, alpn)
	if reason != "" || c.permit.Refused() != nil || in.Egress || in.Outside != nil || !in.policy.MayAllow(c.source) {
		return nil
	}

	decision := in.policy.Decide(intentions.Request{Source: c.source, Destination: in.destination, Port: in.Port, Now: time.Now()})
	if !decision.Allowed && decision.Reason != intentions.ReasonNotHTTP {
		return nil
	}

	return in
}

func (h reservationHandler) newReservation(c *connection, in *inboundRoute, first net.Conn) *reservation {
	r := &reservation{app: in.app, session: c.stream.Conn(), dialed: time.Now(), unused: first, stopWatch: func() {}}

	cfg := h.p.plan.current().appPools
	cfg.IdleTimeout = reservedIdleTimeout

	r.pools = httppool.New(cfg, in.Protocol, func(ctx context.Context, _ httpVersion) (net.Conn, error) {
		if app := r.takeUnused(); app != nil {
			return app, nil
		}

		// Requests dial on their own goroutines, so they must not write to c.
		scratch := &connection{connIdentity: c.connIdentity, source: c.source}

		app, err := scratch.dialApp(ctx, &h.p.appDialer, in, nil)
		if err == nil {
			r.watch(&h.p.reservations.hangups, app)
		}

		return app, err
	})
	r.watch(&h.p.reservations.hangups, first)

	return r
}

// takeUnused returns the first connection if no request has had it, and the application hasn't closed it.
func (r *reservation) takeUnused() net.Conn {
	r.mu.Lock()
	app := r.unused
	r.unused = nil
	r.mu.Unlock()

	if app == nil {
		return nil
	}

	closed := true
	sock.Control(app, func(fd uintptr) { closed = sock.ClosedByPeer(fd) })

	if closed {
		_ = app.Close()
		return nil
	}

	return app
}

// watch ends the reservation if the application closes a connection that is idle. A close that ends a response doesn't count,
// because that response announces it.
func (r *reservation) watch(hangups *sock.Hangups, app net.Conn) {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.stopWatch()
	if r.ended {
		return
	}

	r.stopWatch = hangups.Watch(app, func() {
		pooled := r.pools.HTTP1 != nil && r.pools.HTTP1.Idle() > 0

		r.mu.Lock()
		defer r.mu.Unlock()

		if pooled || r.unused != nil {
			r.appClosed = true
			r.interruptLocked()
		}
	})
}

// Serve implements httpConn. It sends the receipt, waits for the end of the reservation, and closes the application's connections.
func (r *reservation) Serve(context.Context) error {
	var nothing [1]byte

	_, err := r.session.Write([]byte{link.ReceiptAccepted})
	if err == nil {
		_, _ = r.session.Read(nothing[:]) // any result ends the reservation
	}

	if r.end() {
		_, _ = r.session.Write([]byte{noticeAppClosed})
	}

	endAndAwaitEnd(r.session)

	return err
}

// end closes the application's connections once their requests have finished, and reports whether the application closed first.
func (r *reservation) end() (appClosed bool) {
	r.mu.Lock()
	r.ended, appClosed = true, r.appClosed
	r.stopWatch()
	r.mu.Unlock()

	switch app := r.takeUnused(); {
	case app == nil:
	case time.Since(r.dialed) < dial.TentativeFor:
		sock.Reset(app) // the application hasn't seen it
	default:
		_ = app.Close()
	}

	r.pools.Retire()

	return appClosed
}

// Drain implements httpConn. The client's later requests use the shared pools.
func (r *reservation) Drain() {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.interruptLocked()
}

// Abort implements httpConn.
func (r *reservation) Abort(l7.Reason) { r.Drain() }

func (r *reservation) interruptLocked() {
	if !r.ended { // afterward, the link may have another session
		_ = r.session.SetReadDeadline(time.Unix(1, 0))
	}
}
