package dataplane

import (
	"cmp"
	"context"
	"log/slog"
	"strings"

	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/internal/delivery"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/sock"
)

// serveUpstream serves one connection of a local application.
func (p *Plane) serveUpstream(ctx context.Context, nc *sock.Conn, listener string, done func()) {
	p.serveRequested(ctx, nc, listener, nil).afterSession(done)
}

// serveRequested is serveUpstream for any key of snapshot.upstreams, which the client chose by asking for requested. It returns
// the connection for afterSession.
func (p *Plane) serveRequested(ctx context.Context, nc *sock.Conn, key string, requested *target) *connection {
	c := p.conns.newConnection(flow.Outbound)
	c.listener, c.app, c.requested = key, nc, requested
	c.permit, c.movable = permitOf(ctx), true
	c.public = requested == nil && isPublicSource(addrPort(nc.RemoteAddr()).Addr())
	c.hold(0, nc)
	p.conns.enter(c)
	p.serveRegistered(ctx, c)
	c.afterSession(func() { p.conns.leave(c) })

	return c
}

// serveRegistered is serveUpstream for a connection that is in the table.
func (p *Plane) serveRegistered(ctx context.Context, c *connection) {
	nc := c.app
	route, reason := p.route(c)
	switch {
	case reason != "":
		c.losesData.CompareAndSwap(false, delivery.NewClient(delivery.Conn{Conn: nc}).Sender().Unaware())
		p.telemetry.refuse(ctx, c, reason)
		sock.Reset(nc)
	case route.auto:
		p.serveAuto(ctx, c, nc, route)
	case route.http:
		p.serveDeclared(ctx, c, nc, route)
	default:
		p.serveTCP(ctx, c, nc, route)
	}
}

// serveUpstreamHTTP serves a connection of a local application that speaks HTTP.
func (p *Plane) serveUpstreamHTTP(ctx context.Context, c *connection, nc *sock.Conn, route *upstreamRoute, v httpVersion) {
	c.adopted.dropSession(c)

	authority := "localhost" // without a host in the request, default to the address the client connected to (RFC 9112, section 3.3)
	if address := addrPort(nc.LocalAddr()); address.IsValid() {
		authority = address.String()
	}

	info := l7.ConnInfo{Source: route.source, Authority: authority, OpaquePaths: true, User: c}
	info.Backlog, info.Lane = p.intake.backlogOf(c)
	p.serveHTTP(ctx, c, v, nc, info)
}

// serveTCP forwards a connection as it is.
func (p *Plane) serveTCP(ctx context.Context, c *connection, nc *sock.Conn, route *upstreamRoute) {
	server, done, reason := p.meshDialer.connect(ctx, c, route)
	if reason != "" {
		p.telemetry.refuse(ctx, c, reason)
		sock.Reset(nc)
		return
	}
	defer c.afterSession(done)
	c.hold(1, server)
	sessionOwner{c}.splice(p, nc, server)
}

// route resolves the route of a connection that is in the table. It rejects a denied TCP connection, but not one that is or may be
// HTTP, which can be sent an error response.
func (p *Plane) route(c *connection) (*upstreamRoute, Reason) {
	for {
		s := p.plan.current()
		route := c.routeOf(s)
		if route == nil {
			s = p.plan.awaitRepoint(c.listener)
			route = cmp.Or(c.routeOf(s), c.renamedRoute(s))
		}
		switch {
		case route == nil:
			return nil, ReasonRemoved
		case p.shutdown.ended.Load():
			return nil, ReasonDraining
		}
		c.follow(route)
		if s != p.plan.current() {
			continue
		}
		if route.cluster.Denied != "" && !route.http && !route.auto {
			c.observeDenied(route, nil)
			return nil, ReasonDenied
		}
		return route, ""
	}
}

// Reasons that a captured listener rejects a connection.
const (
	ReasonNotCaptured Reason = "not-captured"        // it was made to the listener's own port
	ReasonDestination Reason = "unknown-destination" // its address and port match no service known to this host
)

// serveCaptured serves a connection redirected by the kernel. Only the kernel's rules can give it the listener's Via as its source.
// The original destination alone proves nothing: the kernel may still have the entry of an earlier connection with the same ports.
func (p *Plane) serveCaptured(ctx context.Context, nc *sock.Conn, listener string, done func()) {
	reason := ReasonNotCaptured
	to, err := nc.OriginalDestination()
	d := p.plan.current().directories[listener]
	isVia := d != nil && addrPort(nc.RemoteAddr()).Addr() == d.via
	if err == nil && isVia {
		if d.egress.Takes(to) {
			p.serveCapturedOutside(ctx, nc, listener, to)
			done()
			return
		}
		var key string
		key, err = p.onDemand.await(ctx, listener, target{address: to})
		switch {
		case err != nil:
			reason = ReasonDestination
		case p.plan.current().isAdopted(listener, to):
			adoptedHandler{p}.serve(ctx, adoptedCall{listener: listener, key: key, address: to, client: nc}).afterSession(done)
			return
		default:
			p.serveRequested(ctx, nc, key, &target{address: to}).afterSession(done)
			return
		}
	}
	// The kernel can't say where a message was going that has been in its queue for over a minute.
	if l := p.listeners.named(listener); l != nil && !to.IsValid() && isVia && delivery.NewClient(delivery.Conn{Conn: nc}).Sender().Unaware() {
		p.telemetry.queueLost(l, reason, 1)
	}
	p.telemetry.metrics.Refused.WithLabelValues(string(flow.Outbound), string(reason)).Inc()
	p.log.LogAttrs(ctx, slog.LevelDebug, "connection rejected", slog.String("listener", listener), slog.String("address", to.String()),
		slog.String("reason", string(reason)), slog.Any("error", err))
	sock.Reset(nc)
	done()
}

// uncaptured reports whether c was captured but capture has since been turned off for its caller. The connection would hang without
// the kernel's rules, and a user that no longer runs the service must not keep its identity.
func (c *connIdentity) uncaptured(s *snapshot) bool {
	listener, _, picked := strings.Cut(c.listener, " ")
	if c.forwarder != nil {
		listener, picked = c.forwarder.listener, true
	}
	return picked && strings.HasPrefix(listener, string(proxy.ListenCaptured)) && s.directories[listener] == nil
}
