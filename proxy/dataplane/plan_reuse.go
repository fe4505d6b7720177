package dataplane

import (
	"slices"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
)

// listenerRoute returns a listener's route to a cluster. That is the previous snapshot's route under the same key if nothing that it was
// compiled from has changed. guarded is set if the caller will add a guard to it.
func (c *routeCompiler) listenerRoute(key string, source spiffe.ID, cl *proxy.Cluster, guarded bool) (*upstreamRoute, error) {
	old := c.before.upstreams[key]
	if old == nil || guarded || old.source != source || old.cluster.Name != cl.Name || !c.canReuse(old) {
		return c.route(source, cl)
	}

	if port := (portKey{cl.Service, cl.Port}); old.auto && c.s.ports[port] == nil {
		c.s.ports[port] = old.memory
	}

	for _, d := range old.choices {
		c.reused[d.balancer] = true
	}

	return old, nil
}

// canReuse reports whether a route's dependencies and its source's certificate are unchanged. Guarded routes are compiled again.
func (c *routeCompiler) canReuse(route *upstreamRoute) bool {
	changedProtocol := route.cluster.Protocol == catalog.ProtocolTCP && !route.httpUntil.IsZero() // see keepHTTP
	if c.reused == nil || route.dependencies == nil || route.guard != nil || changedProtocol {
		return false
	}

	return !slices.ContainsFunc(route.dependencies, func(name string) bool { return c.changed[name] }) &&
		c.s.leaves[route.source] == c.before.leaves[route.source]
}

// dependencies returns the names of the clusters that a route was compiled from, if it has one balancer for each destination. For the
// rare routes with failover, roles or a fallback, it returns nil, and they are never reused.
func (c *routeCompiler) dependencies(route *upstreamRoute) []string {
	for _, d := range route.choices {
		if d.failover != nil || len(d.cluster.LastResort) > 0 || d.sessions != nil {
			return nil
		}
	}

	names := []string{route.cluster.Name}

	for _, target := range route.router.Targets {
		cl := c.cluster(route.cluster.ClusterOf(target))
		if cl == nil || cl.Roles != nil {
			return nil
		}

		if cl.Name != route.cluster.Name {
			names = append(names, cl.Name)
		}
	}

	return names
}
