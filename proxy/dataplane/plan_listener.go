package dataplane

import (
	"fmt"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/internal/listdiff"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/flow"
)

// routeSpec is everything that an entry of snapshot.upstreams takes from its listener.
type routeSpec struct {
	key       string
	source    spiffe.ID
	cluster   string
	socket    string // see upstreamSocketKey
	guarded   bool
	workloads []proxy.Workload
}

// hasDirectory reports whether a listener's callers choose their own destinations.
func hasDirectory(l *proxy.Listener) bool {
	return l.Kind == proxy.ListenCaptured || l.Cluster == "" && !l.Source.IsZero()
}

// destinationKey returns the key in snapshot.upstreams of one of a directory's routes.
func destinationKey(listener, cluster string) string { return listener + " " + cluster }

func routesOf(l *proxy.Listener) (routes []routeSpec) {
	spec := routeSpec{key: l.Name, source: l.Source, cluster: l.Cluster, socket: upstreamSocketKey(l), workloads: l.Workloads}

	if l.Kind.Upstream() || l.Kind == proxy.ListenDatagram {
		spec.guarded = l.Kind == proxy.ListenGuarded
		return []routeSpec{spec}
	}

	spec.guarded = l.Guarded() && !l.Kind.Datagrams()

	for i := 0; hasDirectory(l) && i < len(l.Destinations); i++ {
		spec.cluster = l.Destinations[i].Cluster
		spec.key = destinationKey(l.Name, spec.cluster)
		routes = append(routes, spec)
	}

	return routes
}

// updateListeners schedules the directories and routes that differ. A listener that gains a destination keeps its other routes.
func (c *compiler) updateListeners() {
	removed, added := changedEntries(c, c.before.config.Listeners, c.s.config.Listeners, func(l *proxy.Listener) string { return l.Name })
	c.updateSockets(removed, added)

	previous, kept := map[string]routeSpec{}, map[string]bool{}

	for _, l := range removed {
		c.scheduleService(flow.Service(l.Source)) // see inboundRoute.calls
		c.schedule(directoryID(l.Name), nil)

		for _, spec := range routesOf(l) {
			previous[spec.key] = spec
		}
	}

	for _, l := range added {
		c.scheduleService(flow.Service(l.Source))

		if hasDirectory(l) {
			listener := *l // a pointer would keep the whole list alive
			c.schedule(directoryID(l.Name), func(c *compiler) error { return c.directory(listener) })
		}

		for _, spec := range routesOf(l) {
			kept[spec.key] = true

			if old := previous[spec.key]; c.all || !listdiff.Equal(&old, &spec) {
				c.schedule(routeID(spec.key), spec.compile)
			}
		}
	}

	for key := range previous {
		if !kept[key] {
			c.schedule(routeID(key), nil)
		}
	}
}

func (spec routeSpec) compile(c *compiler) error {
	cluster := c.cluster(spec.cluster)
	if cluster == nil {
		return fmt.Errorf("listener %s: unknown cluster %s", spec.key, spec.cluster)
	}

	route, err := c.route(spec.source, cluster)
	if err == nil && spec.guarded {
		c.plane.guards.protect(route, spec.workloads)
	}

	if err == nil {
		err = c.keepHTTP(spec.key, route)
	}

	if err != nil {
		return fmt.Errorf("%s: %w", proxy.Describe(spec.cluster), err)
	}

	c.s.upstreams[spec.key] = route

	return nil
}
