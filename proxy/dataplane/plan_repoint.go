package dataplane

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
)

const (
	// maxFormerNames limits how many earlier listener names one socket remembers. Connections that are older than that are drained.
	maxFormerNames = 64
	// lastRequestTime is how long a route that has changed to TCP still serves its open HTTP connections. Idle ones time out sooner.
	lastRequestTime = 10 * time.Minute
)

// upstreamSocket is the history of an upstream's socket. A connection knows its listener by name, and that name changes when the
// upstream is pointed at another service or its source is renamed.
type upstreamSocket struct {
	listener proxy.Listener
	former   []string  // earlier names, oldest first
	readyBy  time.Time // while the route is pending: when to stop waiting for it
}

// followRepoints makes the former names of each socket lead to its current route. A route that was just repointed and can't serve
// yet goes into snapshot.pending instead of snapshot.upstreams, so that calls wait for it and other routes need no check.
func (s *snapshot) followRepoints(before *snapshot, now time.Time) {
	s.sockets, s.pending = make(map[string]upstreamSocket, len(s.config.Listeners)), map[string]*upstreamRoute{}
	for _, l := range s.config.Listeners {
		key := l.LocalSocket()
		if key == "" || !l.Kind.Upstream() {
			continue
		}
		socket := before.sockets[key].next(l, now)
		route, routes := s.upstreams[l.Name], s.upstreams
		if now.Before(socket.readyBy) && !s.canServe(route) {
			delete(s.upstreams, l.Name)
			routes, s.pending[l.Name] = s.pending, route
		} else {
			socket.readyBy = time.Time{}
		}
		for _, name := range socket.former {
			if s.upstreams[name] == nil {
				routes[name] = route
			}
		}
		s.sockets[key] = socket
	}
}

// next returns the socket's history once it belongs to l.
func (u upstreamSocket) next(l proxy.Listener, now time.Time) upstreamSocket {
	switch was := u.listener; {
	case was.Name == "":
	case was.Source != l.Source && was.SocketMode != l.SocketMode:
		u = upstreamSocket{} // the clients of the Unix socket may not be allowed to connect as the new source
	case was.Name != l.Name:
		former := slices.DeleteFunc(slices.Clone(u.former), func(name string) bool { return name == l.Name })
		u.former, u.readyBy = append(former[max(len(former)-maxFormerNames+1, 0):], was.Name), now.Add(firstUseTimeout)
	}
	u.listener = l
	return u
}

// canServe reports whether the servers have sent what a route needs: the source's certificate, and instances or a denial.
func (s *snapshot) canServe(route *upstreamRoute) bool {
	reachable := func(d *destination) bool { return len(d.endpoints) > 0 || d.failover != nil }
	return s.leaves[route.source] != nil && (route.cluster.Denied != "" || slices.ContainsFunc(route.choices, reachable))
}

// pendingOverdue reports whether calls have waited long enough for some route, and should get its error instead.
func (s *snapshot) pendingOverdue(now time.Time) bool {
	if len(s.pending) == 0 {
		return false
	}
	for _, socket := range s.sockets {
		if !socket.readyBy.IsZero() && now.After(socket.readyBy) {
			return true
		}
	}
	return false
}

// awaitRepoint returns the first snapshot in which a listener's route isn't pending. It blocks for a few seconds at most.
func (a *activePlan) awaitRepoint(listener string) *snapshot {
	stopped := time.After(firstUseTimeout + 2*sweepInterval) // a running plane has given up on the route by then
	for {
		s := a.current()
		if s.pending[listener] == nil {
			return s
		}
		select {
		case <-s.replaced:
		case <-stopped:
			return s
		}
	}
}

// keepHTTP compiles upstreamRoute.forHTTP for the TCP routes that recently had HTTP clients. A TCP port accepts HTTP from other
// proxies, and authorizes each request.
func (c *routeCompiler) keepHTTP(now time.Time) error {
	for _, routes := range []map[string]*upstreamRoute{c.before.upstreams, c.before.pending} {
		for key, was := range routes {
			route, until := cmp.Or(c.s.upstreams[key], c.s.pending[key]), was.httpUntil
			if was.http || was.auto && was.memory.is() == portHTTP {
				until = now.Add(lastRequestTime)
			}
			if route == nil || route.forHTTP != nil || !now.Before(until) {
				continue
			}
			if route.httpUntil = until; route.cluster.Protocol != catalog.ProtocolTCP {
				continue
			}
			cluster, apart := route.cluster, *c
			cluster.Protocol = catalog.ProtocolAuto
			apart.override = &cluster
			var err error
			if route.forHTTP, err = apart.route(route.source, &cluster); err != nil {
				return fmt.Errorf("%s: %w", proxy.Describe(cluster.Name), err)
			}
		}
	}
	return nil
}
