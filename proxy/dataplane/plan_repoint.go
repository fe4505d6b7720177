package dataplane

import (
	"cmp"
	"maps"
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

// upstreamSocketKey returns a listener's key in snapshot.sockets, or "" if it can't be repointed.
func upstreamSocketKey(l *proxy.Listener) string {
	if !l.Kind.Upstream() {
		return ""
	}
	return l.LocalSocket()
}

// updateSockets updates the history of the sockets whose listeners differ.
func (c *compiler) updateSockets(removed, added []*proxy.Listener) {
	c.s.sockets = maps.Clone(c.s.sockets) // followRepoints modifies it too

	previous := map[string]upstreamSocket{}
	for _, l := range removed {
		if key := upstreamSocketKey(l); key != "" {
			socket := c.s.sockets[key]
			socket.listener = *l
			previous[key] = socket
			delete(c.s.sockets, key)
		}
	}
	for _, l := range added {
		key := upstreamSocketKey(l)
		if socket := previous[key].next(*l, c.now); len(socket.former) > 0 {
			c.s.sockets[key], c.renamed[l.Name] = socket, previous[key].listener.Name
		}
	}
}

// followRepoints makes the former names of each socket lead to its current route. A route that was just repointed and can't serve
// yet goes into snapshot.pending instead of snapshot.upstreams, so that calls wait for it and other routes need no check.
func (s *snapshot) followRepoints(now time.Time) {
	s.pending, s.aliases = map[string]*upstreamRoute{}, nil
	for key, socket := range s.sockets {
		if name := socket.listener.Name; now.Before(socket.readyBy) && !s.canServe(s.upstreams[name]) {
			s.pending[name] = s.upstreams[name]
			delete(s.upstreams, name)
		} else {
			socket.readyBy = time.Time{}
			s.sockets[key] = socket
		}
	}
	for _, key := range slices.Sorted(maps.Keys(s.sockets)) { // two sockets can have the same former name
		socket, routes := s.sockets[key], s.upstreams
		if !socket.readyBy.IsZero() {
			routes = s.pending
		}
		for _, name := range socket.former {
			if s.upstreams[name] == nil && s.pending[name] == nil {
				routes[name], s.aliases = routes[socket.listener.Name], append(s.aliases, name)
			}
		}
	}
}

// ownRoutes returns a copy of upstreams as it was before followRepoints.
func (s *snapshot) ownRoutes() map[string]*upstreamRoute {
	routes := maps.Clone(s.upstreams)
	maps.Copy(routes, s.pending)
	for _, name := range s.aliases {
		delete(routes, name)
	}
	return routes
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

// keepHTTP compiles upstreamRoute.forHTTP for a TCP route that recently had HTTP clients. A TCP port accepts HTTP from other
// proxies, and authorizes each request.
func (c *compiler) keepHTTP(key string, route *upstreamRoute) (err error) {
	for _, name := range []string{key, c.renamed[key]} {
		switch was := cmp.Or(c.before.upstreams[name], c.before.pending[name]); {
		case was == nil:
		case was.http || was.auto && was.memory.is() == portHTTP:
			route.httpUntil = c.now.Add(lastRequestTime)
		case was.httpUntil.After(c.now) && was.httpUntil.After(route.httpUntil):
			route.httpUntil = was.httpUntil
		}
	}
	if route.httpUntil.IsZero() || route.cluster.Protocol != catalog.ProtocolTCP {
		return nil
	}
	c.use(everyPlanInput{}) // so that it expires

	cluster := route.cluster
	cluster.Protocol = catalog.ProtocolAuto
	c.override = &cluster
	route.forHTTP, err = c.route(route.source, &cluster)
	c.override = nil
	return err
}
