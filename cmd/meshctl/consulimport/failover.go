package consulimport

import (
	"cmp"
	"slices"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/internal/platform/consul"
)

// failover gives each destination of a service's calls the failover that its own resolver defines.
func (t *translator) failover(p *traffic.ServicePolicy, resolver consul.Object, route traffic.Route) {
	own := p.Ref()

	// The plain list is simpler than failover rules, and is exact if the service has only one destination.
	if len(route.Rules) == 0 && slices.Equal(resolver.Object("Failover").Keys(), []string{"*"}) {
		backends := t.failoverOf(own, t.withDefaultSubset(target{service: own}))
		if !slices.ContainsFunc(backends, func(b traffic.Backend) bool { return b.Service != "" && b.Subset != "" }) {
			p.Failover = backends
			return
		}
	}

	seen := map[target]bool{}

	for _, from := range failoverSources(resolver, route) {
		from = t.withDefaultSubset(from)
		if seen[from] {
			continue
		}

		seen[from] = true

		if to := t.failoverOf(own, from); len(to) > 0 {
			p.FailoverRules = append(p.FailoverRules, traffic.FailoverRule{From: t.backend(own, from), To: to})
		}
	}
}

// failoverSources returns a route's local destinations, followed by the service itself and its subsets.
func failoverSources(resolver consul.Object, route traffic.Route) (all []target) {
	for _, rule := range route.Rules {
		for _, d := range rule.To {
			if d.Peer() != "" {
				continue
			}

			service, _ := catalog.ParseName(cmp.Or(d.Service, route.Ref().String())) // the route is valid
			all = append(all, target{service: service, subset: d.Subset})
		}
	}

	all = append(all, target{service: route.Ref()})
	for _, subset := range resolver.Object("Subsets").Keys() {
		all = append(all, target{service: route.Ref(), subset: subset})
	}

	return all
}

func (t *translator) withDefaultSubset(to target) target {
	to.subset = cmp.Or(to.subset, t.lookup(api.ServiceResolver, to.service).Text("DefaultSubset"))

	return to
}

// failoverEntries returns a target's failover. As in Consul, a subset's entry replaces the one for "*".
func (t *translator) failoverEntries(from target) []consul.Object {
	all := t.lookup(api.ServiceResolver, from.service).Object("Failover")

	key := "*"
	if slices.Contains(all.Keys(), from.subset) {
		key = from.subset
	}

	if entry := all.Object(key); entry.Exists() {
		return failoverTargets(entry)
	}

	return nil
}

// failoverTarget returns the service and subset of one of from's failover entries.
func (t *translator) failoverTarget(from target, entry consul.Object) target {
	to := t.target(entry, from.service)
	if to.service == from.service {
		to.subset = cmp.Or(to.subset, from.subset)
	}

	return to
}

// failoverOf returns a target's local failover, as backends for the policy of own. As in Consul, the failover of a
// failover target isn't followed.
func (t *translator) failoverOf(own catalog.Name, from target) (backends []traffic.Backend) {
	for _, entry := range t.failoverEntries(from) {
		if isLocal, _ := t.federation.locate(entry); !isLocal {
			continue
		}

		to := t.withDefaultSubset(t.resolve(t.failoverTarget(from, entry), entry))
		if to.peer != "" {
			continue // see peerFailover
		}

		if b := t.backend(own, to); to != from && !slices.Contains(backends, b) {
			backends = append(backends, b)
		}
	}

	return backends
}

// peerFailover converts the failover to the same service in other datacenters and cluster peers. The mesh has one list
// for all subsets, so there is none if those that get calls disagree. Verify reports what isn't converted.
func (t *translator) peerFailover(route traffic.Route) *traffic.PeerFailover {
	own := route.Ref()

	var lists [][]string

	for _, from := range failoverSources(consul.NewObject(nil), route) {
		if from.service == own {
			lists = append(lists, t.failoverPeers(t.withDefaultSubset(from)))
		}
	}

	if lists = slices.CompactFunc(lists, slices.Equal); len(lists) > 1 || len(lists[0]) == 0 {
		return nil
	}

	return &traffic.PeerFailover{Peers: lists[0]}
}

// failoverPeers returns the peer meshes in which a target fails over to itself, in order.
func (t *translator) failoverPeers(from target) (peers []string) {
	for _, entry := range t.failoverEntries(from) {
		isLocal, remote := t.federation.locate(entry)
		to, meshes := t.failoverTarget(from, entry), t.federation.peerMeshes(remote)

		if isLocal && len(remote) == 0 { // it may name a service that redirects to another datacenter
			to = t.withDefaultSubset(t.resolve(to, entry))
			meshes, to.peer = distinct([]string{to.peer}), ""
		}

		if to != from {
			continue
		}

		for _, peer := range meshes {
			if !slices.Contains(peers, peer) {
				peers = append(peers, peer)
			}
		}
	}

	return peers
}
