package dataplane

import (
	"context"
	"errors"
	"net/netip"
	"strconv"
	"sync"
	"time"

	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/http1"
	"github.com/meshd/meshd/proxy/internal/floating"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/meshlink"
	"github.com/meshd/meshd/proxy/sock"
)

// A connection to an adopted address reaches the application before anything is read from its client, so that the client's connect()
// can end the same way. See ADR 0097.

// adoptedCall is a client's attempt to connect to an adopted address.
type adoptedCall struct {
	listener string
	key      string // of snapshot.upstreams
	address  netip.AddrPort
	client   *sock.Conn // nil while its SYN is held
}

// adoptedConn is the part of a connection that belongs to an adoptedCall. Only the goroutine that serves the connection changes it,
// and only before the first request.
type adoptedConn struct {
	isHeld bool
	lease  *floating.Lease // nil unless the address can move
	// reason is empty unless the application couldn't be reached. err is then the error of the last attempt, if there was one.
	reason Reason
	err    error

	// A TCP port gets a session, until the connection takes it over. An HTTP port gets a reservation.
	session     sock.Duplex
	endSession  func()
	reservation *heldReservation
	fields      []http1.Field // for every request
}

func (s *snapshot) isAdopted(listener string, address netip.AddrPort) bool {
	d := s.directories[listener]

	return d != nil && d.adopted[address]
}

// serveAdopted serves a connection that was accepted without holding its SYN.
func (p *Plane) serveAdopted(ctx context.Context, call adoptedCall) {
	c := p.openAdopted(ctx, call)
	defer p.closeAdopted(c)

	route := c.routeOf(p.plan.current())
	mayBeHTTP := route != nil && (route.http || route.auto) // its requests get an error response instead
	if reason := c.adopted.reason; reason != "" && !mayBeHTTP {
		p.telemetry.refuse(ctx, c, reason)
		sock.Reset(call.client)

		return
	}

	p.serveRegistered(ctx, c)
}

// openAdopted connects to the application at an adopted address. The result is in the table, even if its adoptedConn reports a failure,
// which hasn't been recorded yet. Call closeAdopted in either case.
func (p *Plane) openAdopted(ctx context.Context, call adoptedCall) *connection {
	if d := p.plan.current().directories[call.listener]; d != nil && d.floating[call.address] != nil {
		return openAtHolder(ctx, p, call, d.floating[call.address].group)
	}

	return openInstance(ctx, p, call, nil)
}

// openInstance is openAdopted for the instance that call.key leads to. It takes ownership of lease, which may be nil.
func openInstance(ctx context.Context, p *Plane, call adoptedCall, lease *floating.Lease) *connection {
	c := p.conns.newConnection(flow.Outbound)
	c.listener, c.requested, c.permit = call.key, &target{address: call.address}, permitOf(ctx)
	c.adopted = &adoptedConn{isHeld: call.client == nil, lease: lease}

	if call.client != nil {
		c.app = call.client
		c.hold(0, call.client)
	}

	p.conns.enter(c)
	c.adopted.reason = p.reachApplication(ctx, c)

	return c
}

func (p *Plane) closeAdopted(c *connection) {
	c.dropSession()
	c.adopted.cancelReservation()
	c.adopted.lease.Release()
	p.conns.leave(c)
}

func (p *Plane) reachApplication(ctx context.Context, c *connection) Reason {
	route, reason := p.route(c)
	if reason != "" {
		return reason
	}

	adopted := c.adopted
	if route.http || route.auto {
		adopted.addField(l7.FieldDialed, c.requested.address.String())
	}

	switch {
	case route.cluster.Denied != "": // the client may speak HTTP, and then learns why
		return ""
	case route.http, route.auto && route.memory.is() != portOther:
		return p.reserve(ctx, c, route)
	}

	server, done, reason := p.meshDialer.connect(ctx, c, route)
	if reason == "" {
		c.hold(1, server)
		adopted.session, adopted.endSession = server, done
	}

	return reason
}

// reserve makes the destination connect to an HTTP application on the client's behalf.
func (p *Plane) reserve(ctx context.Context, c *connection, route *upstreamRoute) Reason {
	if c.permit.Refused() != nil {
		return "" // the first request reports it
	}

	routing := routeState{route: route, now: time.Now()}
	routing.decide()
	if len(routing.to.endpoints) == 0 {
		return ReasonNoInstance
	}

	e, ticket := routing.to.endpoints[0], max(random(), 1)
	ctx = link.WithOpen(ctx, meshlink.Open{Dialed: c.requested.address, Ticket: ticket})

	stream, err := p.meshDialer.dialEndpoint(ctx, e, link.Reservation)
	switch {
	case err == nil:
	case errors.Is(err, link.ErrDenied), errors.Is(err, link.ErrNoReservations), link.IsRefusal(err):
		return "" // requests don't depend on a reservation, and get their own verdicts
	default:
		c.endpoint = e.key.Instance
		p.telemetry.flows.countDial(c, e, err)
		p.telemetry.endpointFailed(ctx, e, err)

		return (&upstreamSide{conn: c, routeState: routing}).failure(e, err)
	}

	reservation := &heldReservation{stream: stream}
	c.adopted.reservation = reservation
	c.adopted.addField(l7.FieldTicket, strconv.FormatUint(ticket, ticketBase))
	p.tasks.Go(func() { reservation.watch(c) })

	return ""
}

// held reports whether the client is still in connect(). Its kernel then repeats failed attempts. a may be nil.
func (a *adoptedConn) held() bool { return a != nil && a.isHeld }

func (a *adoptedConn) addField(name, value string) {
	a.fields = append(a.fields, http1.Field{Name: bytesOf(name), Value: bytesOf(value), ID: http1.MeshHeader})
}

// addFields adds the connection's mesh headers to a request. The client's own are already gone. a may be nil.
func (a *adoptedConn) addFields(head *l7.Head) {
	if a != nil {
		head.Fields = append(head.Fields, a.fields...)
	}
}

// takeSession hands over the session that was opened in advance, if there is one.
func (a *adoptedConn) takeSession() (server sock.Duplex, done func()) {
	server, done = a.session, a.endSession
	a.session, a.endSession = nil, nil

	return server, done
}

// dropSession closes a session that was opened in advance for a client that never connected, or that speaks HTTP after all.
func (c *connection) dropSession() {
	if c.adopted == nil {
		return
	}

	server, done := c.adopted.takeSession()
	if server == nil {
		return
	}

	_ = server.Close()
	done()

	c.mu.Lock()
	c.stream, c.maxAge = nil, 0
	c.mu.Unlock()

	c.endpoint = ""
}

func (a *adoptedConn) cancelReservation() {
	if a.reservation != nil {
		a.reservation.end()
	}
}

// resetIfRefused resets an HTTP/1 client of an adopted address if its request has found the application gone. Directly, the connection
// would have been reset too. Clients retry that on another server, but not an error response.
func (r *request) resetIfRefused() {
	c := r.conn
	if c.adopted != nil && c.adopted.reservation != nil && r.version == v1 && r.try.reason == l7.ConnectFailed {
		sock.Reset(c.app)
	}
}

// heldReservation is the caller's side of a reservation. It lasts as long as the client's connection, unless the destination ends it.
type heldReservation struct {
	stream link.Stream
	ended  sync.Once
}

// watch waits for the destination to end the reservation, and then frees the link.
func (r *heldReservation) watch(c *connection) {
	session := r.stream.Conn()

	var notice [1]byte
	if n, _ := session.Read(notice[:]); n > 0 {
		c.drain()
		_, _ = session.Read(notice[:]) // the end of the session follows
	}

	r.end()
	r.stream.Release()
}

func (r *heldReservation) end() {
	r.ended.Do(func() {
		session := r.stream.Conn()

		// If these fail, so does the read in watch.
		_ = session.CloseWrite()
		_ = session.SetReadDeadline(time.Now().Add(link.DoneTimeout))
	})
}
