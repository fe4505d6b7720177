package dataplane

import (
	"cmp"
	"slices"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy"
)

// listenerRoute returns a listener's route to a cluster. That is the previous snapshot's route under the same key if nothing that it was
// compiled from has changed. guarded is set if the caller will add a guard to it.
func (c *routeCompiler) listenerRoute(key string, source spiffe.ID, cl *proxy.Cluster, guarded bool) (*upstreamRoute, error) {
	old := c.before.upstreams[key]
	if old == nil || guarded || old.source != source || old.cluster.Name != cl.Name || !c.canReuse(old) {
		return c.route(source, cl)
	}

	if old.auto {
		port := portKey{cl.Service, cl.Port}
		c.s.ports[port] = cmp.Or(c.s.ports[port], old.memory)
	}

	for _, d := range old.choices {
		c.kept[d.cluster.Name].reuse(d.balancer)
	}

	return old, nil
}

// canReuse reports whether a route depends only on clusters that were kept, through one balancer for each destination. Routes that also
// have a guard, failover, roles or a fallback are rare, and are compiled again.
func (c *routeCompiler) canReuse(route *upstreamRoute) bool {
	changedProtocol := route.cluster.Protocol == catalog.ProtocolTCP && !route.httpUntil.IsZero() // see keepHTTP
	if c.kept[route.cluster.Name] == nil || route.guard != nil || changedProtocol || c.s.leaves[route.source] != c.before.leaves[route.source] {
		return false
	}

	for _, d := range route.choices {
		if d.failover != nil || len(d.cluster.LastResort) > 0 || d.sessions != nil {
			return false
		}
	}

	return !slices.ContainsFunc(route.router.Targets, func(target traffic.Target) bool {
		name := route.cluster.ClusterOf(target)
		return c.kept[name] == nil || c.clusters[name].Roles != nil
	})
}
