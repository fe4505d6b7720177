package dataplane

import (
	"context"
	"errors"
	"net/netip"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/http1"
	"github.com/meshd/meshd/proxy/internal/floating"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/internal/waitq"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/meshlink"
	"github.com/meshd/meshd/proxy/sock"
)

// A connection to an adopted address reaches the application before anything is read from its client, so that the client's connect()
// can end the same way. See proxy/synhold/DESIGN.md.

// adoptedHandler serves the connections of local applications to adopted addresses.
type adoptedHandler struct{ p *Plane }

// adoptedCall is a client's attempt to connect to an adopted address.
type adoptedCall struct {
	listener string
	key      string // of snapshot.upstreams
	address  netip.AddrPort
	client   *sock.Conn // nil while its SYN is held
	// retransmitted is set if the client has sent its SYN again. It is evidently patient, and the path may just be slow.
	retransmitted bool
	// vacant is set if the address floats and has no holder. key then only attributes the failure to the service.
	vacant bool
}

// adoptedConn is the part of a connection that belongs to an adoptedCall. Only the goroutine that serves the connection changes it,
// and only before the first request.
type adoptedConn struct {
	isHeld, retransmitted bool
	lease                 *floating.Lease // nil unless the address can move
	// reason is empty unless the application couldn't be reached. err is then the error of the last attempt, if there was one.
	reason Reason
	err    error

	// A TCP port gets a session, until the connection takes it over. An HTTP port gets a reservation.
	session     sock.Duplex
	endSession  func()
	tentative   link.Tentative
	reservation *heldReservation
	fields      []http1.Field // for every request
}

func (s *snapshot) isAdopted(listener string, address netip.AddrPort) bool {
	d := s.directories[listener]

	return d != nil && d.adopted[address]
}

// renamedRoute returns the route that an adopted address has in s under another key, or nil. A rollback changes the key, which must not
// fail a client that is still connecting.
func (c *connection) renamedRoute(s *snapshot) *upstreamRoute {
	d := s.directories[c.directoryName()]
	if c.adopted == nil || d == nil {
		return nil
	}

	// The address's own route leads to the recorded instance, which may be a standby.
	if lease := c.adopted.lease; lease != nil && lease.Instance != (floating.Instance{}) {
		return c.routeAt(s, d.holderKey(c))
	}

	key, _ := d.find(*c.requested)

	return c.routeAt(s, key)
}

// serve serves a connection that was accepted without holding its SYN. The result is for afterSession, and may be nil.
func (h adoptedHandler) serve(ctx context.Context, call adoptedCall) *connection {
	if isDiscarded(call.client) {
		sock.Reset(call.client)
		return nil
	}

	c := h.open(ctx, call)
	defer c.afterSession(func() { h.close(c) })

	route := c.routeOf(h.p.plan.current())
	mayBeHTTP := route != nil && (route.http || route.auto) // its requests get an error response instead

	// Requests to a vacant address would follow the route to the recorded instance.
	if reason := c.adopted.reason; reason == ReasonAddressVacant || reason != "" && !mayBeHTTP || c.losesData.Load() {
		h.p.telemetry.refuse(ctx, c, reason)
		sock.Reset(call.client)

		return c
	}

	c.movable = true
	h.p.serveRegistered(ctx, c)

	return c
}

// isDiscarded reports whether a client has reset its connection without sending anything, as health checks do. If its SYN was held, the
// application has already seen a connection for it.
func isDiscarded(client *sock.Conn) (discarded bool) {
	if sock.Poll(client).HungUp {
		sock.Control(client, func(fd uintptr) { discarded = closedWithoutData(fd) })
	}

	return discarded
}

// open connects to the application at an adopted address. The result is in the table, even if its adoptedConn reports a failure,
// which hasn't been recorded yet. Call close in either case.
func (h adoptedHandler) open(ctx context.Context, call adoptedCall) *connection {
	if d := h.p.plan.current().directories[call.listener]; d != nil && d.floating[call.address] != nil {
		return h.openAtHolder(ctx, call, d.floating[call.address].group)
	}

	return h.openInstance(ctx, call, nil)
}

// openInstance is open for the instance that call.key leads to. It takes ownership of lease, which may be nil.
func (h adoptedHandler) openInstance(ctx context.Context, call adoptedCall, lease *floating.Lease) *connection {
	c := h.p.conns.newConnection(flow.Outbound)
	c.listener, c.requested, c.permit = call.key, &target{address: call.address}, permitOf(ctx)
	c.adopted = &adoptedConn{isHeld: call.client == nil, retransmitted: call.retransmitted, lease: lease}

	if call.client != nil {
		c.app = call.client
		c.hold(0, call.client)
	}

	h.p.conns.enter(c)

	if call.vacant {
		h.p.route(c)
		c.adopted.reason = ReasonAddressVacant
	} else {
		c.adopted.reason = h.reachApplication(ctx, c)
	}

	return c
}

func (h adoptedHandler) close(c *connection) {
	c.adopted.dropSession(c)
	c.adopted.cancelReservation()
	c.adopted.lease.Release()
	h.p.conns.leave(c)
}

func (h adoptedHandler) reachApplication(ctx context.Context, c *connection) Reason {
	route, reason := h.p.route(c)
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
		return h.reserve(ctx, c, route)
	}

	server, done, reason := h.p.meshDialer.connect(ctx, c, route)
	if reason == "" {
		c.hold(1, server)
		adopted.session, adopted.endSession = server, done
	}

	return reason
}

// reserve makes the destination connect to an HTTP application on the client's behalf.
func (h adoptedHandler) reserve(ctx context.Context, c *connection, route *upstreamRoute) Reason {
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

	c.adopted.extendTimeout(e)

	stream, err := h.dialReservation(ctx, c, e)
	switch {
	case err == nil:
	case errors.Is(err, link.ErrDenied), errors.Is(err, link.ErrNoReservations), link.IsRefusal(err):
		return "" // requests don't depend on a reservation, and get their own verdicts
	default:
		c.endpoint = e.key.Instance
		h.p.telemetry.flows.countDial(c, e, err)
		h.p.telemetry.endpointFailed(ctx, e, err)

		return (&upstreamSide{conn: c, routeState: routing}).failure(e, err)
	}

	reservation := &heldReservation{stream: stream}
	c.adopted.reservation = reservation
	c.adopted.addField(l7.FieldTicket, strconv.FormatUint(ticket, ticketBase))
	h.p.tasks.Go(func() { reservation.watch(c) })

	return ""
}

// dialReservation keeps a held client's place in the queue for as long as a proxy is merely slow.
func (h adoptedHandler) dialReservation(ctx context.Context, c *connection, e *endpoint) (link.Stream, error) {
	waiter := &waitq.Waiter{}
	waiter.Backlog, waiter.Lane = h.p.intake.backlogOf(c)
	ctx = waitq.WithCall(ctx, waitq.Call{Waiter: waiter})

	for {
		began := time.Now()
		stream, err := h.p.meshDialer.dialEndpoint(ctx, e, link.Reservation)

		// After a change, the client's next SYN starts over with the current route.
		outdated := !c.routeOf(h.p.plan.current()).leadsTo(e) || time.Since(c.started) >= kernelConnectTimeout

		if !e.slow(err, began) || outdated || !c.adopted.held() || ctx.Err() != nil {
			return stream, err
		}
	}
}

// leadsTo reports whether a route allows calls to e. route may be nil.
func (route *upstreamRoute) leadsTo(e *endpoint) bool {
	if route == nil || route.cluster.Denied != "" {
		return false
	}

	return slices.ContainsFunc(route.targets, func(b *balancer) bool { return b != nil && slices.Contains(b.endpoints, e) })
}

// held reports whether the client is still in connect(). Its kernel then repeats failed attempts. a may be nil.
func (a *adoptedConn) held() bool { return a != nil && a.isHeld }

// extendTimeout gives the next attempt more time if the client is patient. a may be nil.
func (a *adoptedConn) extendTimeout(e *endpoint) {
	if a.held() && a.retransmitted {
		e.links.Attempts.ExtendTimeout()
	}
}

func (a *adoptedConn) addField(name, value string) {
	a.fields = append(a.fields, http1.Field{Name: bytesOf(name), Value: bytesOf(value), ID: http1.MeshHeader})
}

// takeSession hands over the session that was opened in advance, if there is one.
func (a *adoptedConn) takeSession() (server sock.Duplex, done func()) {
	server, done = a.session, a.endSession
	a.session, a.endSession = nil, nil

	return server, done
}

// dropSession closes a session that was opened in advance for a client that never connected, or that speaks HTTP after all. a may be nil.
func (a *adoptedConn) dropSession(c *connection) {
	if a == nil {
		return
	}

	server, done := a.takeSession()
	if server == nil {
		return
	}

	if a.tentative.Unconfirmed {
		a.tentative.Unconfirmed = false
		endAndAwaitEnd(server) // which keeps the link
	} else {
		_ = server.Close()
	}

	done()

	c.mu.Lock()
	c.stream, c.maxAge = nil, 0
	c.mu.Unlock()

	c.endpoint = ""
}

// endAndAwaitEnd ends a session without data. If any step fails, its link isn't reused.
func endAndAwaitEnd(session sock.Duplex) {
	var nothing [1]byte

	_ = session.CloseWrite()
	_ = session.SetReadDeadline(time.Now().Add(link.DoneTimeout))
	_, _ = session.Read(nothing[:])
	_ = session.Close()
}

func (a *adoptedConn) cancelReservation() {
	if a.reservation != nil {
		a.reservation.end()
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
