package dataplane

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"time"
)

// SnapshotPrinter describes the successive snapshots of one plane. It numbers stateful objects as it first sees them, so two planes have
// equal descriptions only if they also keep and replace the same pools and states.
type SnapshotPrinter struct {
	ids   map[any]int
	used  map[*endpoint]bool
	last  *snapshot
	lines []string // of last
}

// Describe returns the description of the current snapshot.
func (sp *SnapshotPrinter) Describe(p *Plane) []string {
	if sp.ids == nil {
		sp.ids = map[any]int{}
	}

	sp.last = p.plan.current()

	return append([]string{fmt.Sprintln("graph", len(p.graph.units), len(p.graph.resources))}, sp.describe(sp.last)...)
}

// DescribeAgain returns the previous description of the last snapshot, and a new one. They differ if a later plan has modified it.
func (sp *SnapshotPrinter) DescribeAgain() (before, after []string) {
	if sp.last == nil {
		return nil, nil
	}

	before = sp.lines

	return before, sp.describe(sp.last)
}

func (sp *SnapshotPrinter) describe(s *snapshot) []string {
	sp.used = map[*endpoint]bool{}
	sp.lines = nil
	sp.add(s.config.Position, s.roleHolders, s.nonMembers, len(s.apps), len(s.expiries), len(s.policies), len(s.leaves), s.tracer != nil)
	sp.add(len(s.sockets), len(s.aliases), s.swappedPorts, s.trustEpoch, s.limits.IdleTimeout)

	for _, name := range slices.Sorted(maps.Keys(s.clusters)) {
		cluster := s.clusters[name]
		spec, _ := json.Marshal(cluster.spec) // it was decoded from JSON
		sp.add(name, string(spec), s.denies(name), cluster.breaker.allowance, sp.id(cluster.breaker.load), len(cluster.balancers))
	}

	routes := maps.Clone(s.upstreams)
	maps.Copy(routes, s.pending)

	for _, name := range slices.Sorted(maps.Keys(routes)) {
		route := routes[name]
		sp.add(name, s.pending[name] != nil, route.guard != nil, route.others != nil, route.http || !route.httpUntil.IsZero()) // HTTP routes ignore httpUntil
		sp.addRoute(s, route)
		sp.addRoute(s, route.forHTTP)
	}

	for _, name := range slices.Sorted(maps.Keys(s.inbounds)) {
		sp.addInbound(s, name, s.inbounds[name])
	}

	for _, name := range slices.Sorted(maps.Keys(s.departures)) {
		d := s.departures[name]
		sp.add("departure", name, d.accepts, sp.id(d.route.policy))
	}

	for _, name := range slices.Sorted(maps.Keys(s.consulRoutes)) {
		for _, port := range s.consulRoutes[name].ports {
			sp.add("consul", name, port.ServerName, port == s.inbounds[port.ServerName])
		}
	}

	for _, name := range slices.Sorted(maps.Keys(s.directories)) {
		d := s.directories[name]
		sp.add(name, d.source, d.routes, d.adopted, d.guard != nil, len(d.lastTouched))

		for _, address := range slices.SortedFunc(maps.Keys(d.floating), netip.AddrPort.Compare) {
			sp.add(address, *d.floating[address])
		}
	}

	for _, spec := range s.config.Gateways {
		for _, site := range s.ingress.gateways[spec.Spec.Ref()].sites {
			for _, backend := range site.choices {
				if backend != nil {
					sp.addRoute(s, backend.upstreamRoute)
				}
			}
		}
	}

	sp.add("gateways", len(s.ingress.gateways), len(s.ingress.listeners))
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

func (sp *SnapshotPrinter) addInbound(s *snapshot, name string, in *inboundRoute) {
	spec, _ := json.Marshal([]any{in.Inbound, in.traffic}) // both were decoded from JSON

	sp.add(name, string(spec), in.calls, in.remember())
	sp.add(sp.id(in.policy), in.policy == s.policy(in.destination).compiled, sp.id(in.leaf), sp.id(in.app), s.apps[in.app])
	sp.add(in.egressHosts == s.egressHosts, in.limits != nil, in.admission != nil)

	if in.limits != nil {
		sp.add(sp.id(in.limits.port))
	}

	if z := in.authorizer(); z != nil {
		sp.add(z.unknown(), sp.id(z.app))
		sp.addRoute(s, z.route)
	}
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
		sp.add(e.key.Key, e.key.serial, e.key.roots, e.key.limits, e.key.ingress, e.key.protocol, sp.id(e), sp.id(e.state), s.findEndpoint(e.key) == e, d.zones[i] != nil)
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

// CompiledRoute returns the identities of a listener's route and of its first balancer, or nil.
func CompiledRoute(p *Plane, listener string) (route, balancer any) {
	r := p.plan.current().upstreams[listener]
	if r == nil {
		return nil, nil
	}

	return r, r.targets[0]
}

// CompiledUnits returns the identities of the active snapshot's units.
func CompiledUnits(p *Plane) map[any]bool {
	units := map[any]bool{}
	for _, u := range p.graph.units {
		units[u] = true
	}

	return units
}
