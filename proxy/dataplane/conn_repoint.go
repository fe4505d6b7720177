package dataplane

import (
	"context"
	"strings"

	"github.com/meshd/meshd/proxy/l7"
)

// reroute finds the route for a request whose connection was accepted before its listener changed. The request gets the
// destination and the identity that it would get on a new connection from the same process. It may block until the servers have
// sent the new destination, which delays only this client.
func (p *Plane) reroute(c *connection, ex *l7.Exchange) (*upstreamRoute, *l7.Error) {
	route := c.routeOf(p.plan.awaitRepoint(c.listener))
	if route == nil && c.requested != nil {
		if key, err := p.onDemand.await(context.Background(), c.directoryName(), *c.requested); err == nil {
			route = c.routeAt(p.plan.current(), key)
			c.retire()
		}
	}
	if route != nil && !route.http && !route.auto && !route.unauthorized {
		route = route.forHTTP
		c.retire()
	}
	if route == nil {
		c.drain()
		return nil, &l7.Error{Reason: l7.NoRoute, Detail: "the upstream was removed, or its port does not use HTTP"}
	}
	if route.source != ex.Conn.Source {
		ex.Record.Source = route.source
		c.follow(route)
		c.retire()
	}
	return route, nil
}

// directoryName returns the listener of a connection whose client chose its own destination.
func (c *connIdentity) directoryName() string {
	listener, _, _ := strings.Cut(c.listener, " ")
	return listener
}

// reviewListener moves the HTTP client of a local listener to a new connection if this one no longer fits the plan. route is its
// route in s, or nil. A connection whose next request can be served is closed after that request, because closing an idle HTTP/1
// connection races with the client. c.mu must be held.
func (c *connection) reviewListener(s *snapshot, route *upstreamRoute) {
	switch {
	case c.forwarder != nil: // it routes each request
		if s.directories[c.forwarder.listener] == nil {
			c.drainLocked()
		}
	case route != nil && !route.http && !route.auto && route.forHTTP == nil:
		c.drainLocked()
	case c.requested != nil:
		if d := s.directories[c.directoryName()]; d == nil {
			c.drainLocked()
		} else if key, known := d.find(*c.requested); known && key != c.listener {
			retire(c.http)
		}
	case route == nil && s.pending[c.listener] == nil:
		c.drainLocked()
	}
}

// deniedBy reports whether the plan now denies what an outbound connection was allowed to do. route is its route in s, or nil. The
// denial of a destination that the listener was pointed at later doesn't affect the calls in progress. c.mu must be held.
func (c *connection) deniedBy(s *snapshot, route *upstreamRoute) bool {
	switch {
	case c.cluster == "":
		return false
	case s.denied[c.cluster]:
		return true
	case route == nil || route.cluster.Denied == "":
		return false
	default:
		return route.unauthorized && route.source == c.source || withoutPort(route.cluster.Name) == withoutPort(c.cluster)
	}
}

// withoutPort returns the part of a cluster's name that identifies the source and the destination.
func withoutPort(cluster string) string { return cluster[:strings.LastIndexByte(cluster, ':')+1] }

// sameService reports whether a forwarder's next target is another port of the service that its connection is bound to.
func (f *forwarder) sameService(to forwardTarget) bool {
	route := f.plane.plan.current().upstreams[to.upstream]
	return route != nil && !to.outside && !f.target.outside && route.cluster.Service == f.conn.target
}
