package dataplane

import (
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/sock"
)

// guard restricts a listener to the processes of certain workloads.
type guard struct {
	workloads []proxy.Workload
	cgroups   *sock.Cgroups
	identify  func(p proxy.Process, wait bool) (proxy.Process, error)
}

// owner is the process that opened an outbound connection. The kernel and the agent are each queried once, and only on guarded listeners.
type owner struct {
	admitted atomic.Pointer[guard] // the last guard that admitted it, so a request costs one comparison

	mu      sync.Mutex
	process *proxy.Process // nil until the kernel has answered
	asked   bool           // the agent has been queried
	err     error          // from the last query
}

// guards creates the guards of listeners, which share its cgroup cache.
type guards struct {
	cgroups  sock.Cgroups
	identify func(p proxy.Process, wait bool) (proxy.Process, error) // see Config.Identify
}

// protect restricts a route to the processes of some workloads. Other processes are denied, with an explanation.
func (g *guards) protect(r *upstreamRoute, workloads []proxy.Workload) {
	others := *r
	others.cluster.Endpoints, others.router, others.choices, others.targets = nil, nil, nil, nil
	others.cluster.Denied = notWorkload(r.source)
	others.unauthorized = true
	r.guard, r.others = g.newGuard(workloads), &others
}

func (g *guards) newGuard(workloads []proxy.Workload) *guard {
	return &guard{workloads: workloads, cgroups: &g.cgroups, identify: g.identify}
}

func notWorkload(source spiffe.ID) string {
	return flow.MayNotCall + source.Name + ": it is not part of this service's workload"
}

// routeOf returns where an outbound connection goes under a snapshot, nil if its listener is gone. An unauthorized route has no
// router or destinations, so check for one before routing a call.
func (c *connection) routeOf(s *snapshot) *upstreamRoute { return c.routeAt(s, c.listener) }

// routeAt is routeOf for any key of snapshot.upstreams.
func (c *connection) routeAt(s *snapshot, key string) *upstreamRoute {
	route := s.upstreams[key]
	if route == nil || route.guard == nil || c.owner.admitted.Load() == route.guard {
		return route
	}
	if route.guard.admits(&c.owner, c.app) {
		c.owner.admitted.Store(route.guard)
		return route
	}
	return route.others
}

// admits reports whether the process may connect. It tries the kernel's data first, so that users, units and containers need no agent.
func (g *guard) admits(c *owner, conn *sock.Conn) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.process == nil {
		var peer sock.Peer
		if peer, c.err = conn.Peer(); c.err != nil {
			return false
		}
		c.process = &proxy.Process{User: peer.User, Socket: peer.Inode, PID: peer.PID}
		if path := g.cgroups.Path(peer.Cgroup); path != "" {
			c.process.Cgroups = []string{":" + path}
		}
	}
	admits := func(w proxy.Workload) bool { return w.Admits(*c.process) }
	if !slices.ContainsFunc(g.workloads, admits) && !c.asked && g.identify != nil {
		// If the user doesn't match, the agent could add only its name, which isn't worth waiting for.
		userMatches := slices.ContainsFunc(g.workloads, func(w proxy.Workload) bool { return w.User == nil || *w.User == c.process.User })
		*c.process, c.err = g.identify(*c.process, userMatches)
		c.asked = true
	}
	return slices.ContainsFunc(g.workloads, admits)
}

// denial explains why a route is denied.
func (c *connection) denial(route *upstreamRoute) string {
	if !route.unauthorized {
		return route.cluster.Denied
	}
	return c.owner.denial(route.source)
}

// denial says why the process may not call as a service.
func (o *owner) denial(source spiffe.ID) string {
	o.mu.Lock()
	defer o.mu.Unlock()
	switch {
	case o.process == nil:
		return fmt.Sprintf("an unknown process%s%s: %v", flow.MayNotCall, source.Name, o.err)
	case o.err != nil:
		return fmt.Sprintf("%s%s (based on partial information, because the agent could not identify the process)", o.process, notWorkload(source))
	default:
		return o.process.String() + notWorkload(source)
	}
}

// denied returns the error response for a request on a denied route.
func (c *connection) denied(route *upstreamRoute) *l7.Error {
	e := &l7.Error{Reason: l7.Denied, Detail: c.denial(route)}
	if route.unauthorized {
		e.Err = errors.New(e.Detail) // no intention explains it, so the record has to
	}
	return e
}
