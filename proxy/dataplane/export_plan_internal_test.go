package dataplane

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"time"
)

// SnapshotPrinter describes the successive snapshots of one plane. It numbers stateful objects as it first sees them, so two planes have
// equal descriptions only if they also keep and replace the same pools and states.
type SnapshotPrinter struct {
	ids    map[any]int
	guards map[*upstreamRoute]*guard // as last seen
	used   map[*endpoint]bool
	lines  []string
}

// Describe returns the description of the current snapshot.
func (sp *SnapshotPrinter) Describe(p *Plane) []string {
	if sp.ids == nil {
		sp.ids, sp.guards = map[any]int{}, map[*upstreamRoute]*guard{}
	}

	s := p.plan.current()
	sp.used = map[*endpoint]bool{}
	sp.lines = nil
	sp.add(s.config.Position, s.roleHolders, len(s.ports), slices.Sorted(maps.Keys(s.inbounds)))

	for _, name := range slices.Sorted(maps.Keys(s.clusters)) {
		cluster := s.clusters[name]
		spec, _ := json.Marshal(cluster.spec) // it was decoded from JSON
		sp.add(name, string(spec), s.denies(name), cluster.breaker.allowance, sp.id(cluster.breaker.load), len(cluster.balancers))
	}

	for _, name := range slices.Sorted(maps.Keys(s.upstreams)) {
		route := s.upstreams[name]
		if first, seen := sp.guards[route]; seen && first != route.guard {
			sp.add(name, "was modified while in use")
		}

		sp.guards[route] = route.guard
		sp.add(name, route.guard != nil, route.others != nil, route.http || !route.httpUntil.IsZero()) // HTTP routes ignore httpUntil
		sp.addRoute(s, route)
		sp.addRoute(s, route.forHTTP)
	}

	for _, name := range slices.Sorted(maps.Keys(s.inbounds)) {
		if z := s.inbounds[name].authorizer(); z != nil {
			sp.add(name, z.unknown() && z.replaced != s.replaced)
			sp.addRoute(s, z.route)
		}
	}

	sp.add("unused endpoints", len(slices.Collect(s.allEndpoints()))-len(sp.used))

	return sp.lines
}

func (sp *SnapshotPrinter) add(values ...any) { sp.lines = append(sp.lines, fmt.Sprintln(values...)) }

func (sp *SnapshotPrinter) id(object any) int {
	if sp.ids[object] == 0 {
		sp.ids[object] = len(sp.ids) + 1
	}

	return sp.ids[object]
}

func (sp *SnapshotPrinter) addRoute(s *snapshot, route *upstreamRoute) {
	if route == nil {
		return
	}

	sp.add(route.source, route.cluster.Endpoints, route.cluster.Denied, route.needs, route.blocks, route.fixed != nil, sp.id(route.memory))

	for _, d := range route.choices {
		sp.addDestination(s, d)

		if d.failover != nil {
			sp.add(len(d.failover.fresh), sp.id(d.failover.Priority))

			for _, peer := range d.failover.peers {
				for _, remote := range peer.choices {
					sp.addDestination(s, remote)
				}
			}
		}
	}
}

func (sp *SnapshotPrinter) addDestination(s *snapshot, d *destination) {
	sp.add(d.cluster.Name, d.cluster.Endpoints, d.mixed, d.breaker.limits, d.breaker.perInstance, d.breaker.allowance, sp.id(d.breaker.load))

	for i, e := range d.endpoints {
		sp.used[e] = true
		sp.add(e.key.Key, e.key.serial, e.key.protocol, sp.id(e), sp.id(e.state), s.findEndpoint(e.key) == e, d.zones[i] != nil)
	}

	if d.sessions != nil {
		sp.addDestination(s, d.sessions)
	}

	if d.lastResort != nil {
		sp.addDestination(s, d.lastResort.to)
	}
}

// SweepRecompiles runs a sweep at a given time, and reports whether it replaced the snapshot.
func SweepRecompiles(ctx context.Context, p *Plane, now time.Time) bool {
	before := p.plan.current()
	p.sweep(ctx, now)

	return p.plan.current() != before
}

// CompiledRoute returns the identities of a listener's route and of its first balancer.
func CompiledRoute(p *Plane, listener string) (route, balancer any) {
	r := p.plan.current().upstreams[listener]
	return r, r.targets[0]
}
