package consulimport

import (
	"cmp"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
)

// The bridge can't admit a caller that is still on Consul to a moved service whose intention has HTTP permissions,
// so the caller's datacenter must move before the service's.

// datacenterNode returns a datacenter's key in a moveGraph.
func datacenterNode(name string) catalog.Name {
	return catalog.Name{Namespace: catalog.DefaultNamespace, Name: name}
}

// datacenterConstraints follows the known upstreams through routes and failover, to the other datacenters they reach.
func (t *translator) datacenterConstraints() moveGraph {
	g, m := newMoveGraph(), t.model
	seen := map[upstreamCall]bool{}

	for _, call := range m.calls {
		if seen[call] {
			continue
		}

		seen[call] = true

		for _, to := range m.targets(call.destination) {
			datacenter := cmp.Or(to.datacenter, call.to)
			_, byRequest := t.rules.allows(t.rules.find(pair{call.source, to.service}))

			if byRequest && datacenter != call.from && to.clusterPeer == "" {
				node := datacenterNode(datacenter)
				g.add(datacenterNode(call.from), node)

				reason := call.source.Short() + " in " + call.from + " calls " + to.service.Short() + " in " + datacenter +
					" with HTTP permissions"
				g.reasons[node] = distinct(g.reasons[node], []string{reason})
			}
		}
	}

	return g
}

// targets returns everything that a call to a service can reach.
func (m *consulModel) targets(service catalog.Name) (all []chainTarget) {
	for _, route := range m.routes(service) {
		for _, leg := range m.legs(route.to) {
			all = append(all, leg.targets...)
		}
	}

	return all
}

// orderDatacenters computes the order in which the datacenters move, and notes a difference if there may be none.
func (t *translator) orderDatacenters(isLive bool) {
	if len(t.federation.datacenters) == 0 {
		return
	}

	g := t.datacenterConstraints()
	t.DatacenterOrder = g.groups()

	for _, group := range t.DatacenterOrder {
		if len(group.Services) > 1 {
			t.Notes = append(t.Notes, differenceNote("datacenters "+strings.Join(group.Services, ", "), "", consul.Difference{
				Kind: "move-order", Subject: strings.Join(group.Services, "/"), Value: group.Reasons,
				Text:   "none of them can move first, because " + shortList(group.Reasons),
				Remedy: "replace the permissions in one direction with an action during the move, or move them together",
			}))
		}
	}

	// Files don't show the upstreams in other datacenters.
	guarded := t.servicesWithPermissions()
	if isLive || len(guarded) == 0 {
		return
	}

	local := t.federation.local
	text := "any datacenter that calls " + shortList(guarded) + " in " + local + " must move before it, because of HTTP permissions"

	if len(g.next[datacenterNode(local)]) == 0 {
		t.Notes = append(t.Notes, Note{Effect: Changed, Where: "datacenter " + local, Text: text})
		return
	}

	t.Notes = append(t.Notes, differenceNote("datacenter "+local, "", consul.Difference{
		Kind: "unknown-move-order", Subject: local, Value: guarded,
		Text:   "there may be no order: it must move before another datacenter, and " + text,
		Remedy: "add --http-addr, so that the other datacenters' upstreams are read",
	}))
}

// servicesWithPermissions returns the services that may run in this datacenter, and that allow calls by HTTP permissions.
func (t *translator) servicesWithPermissions() (names []string) {
	for key, i := range t.rules.intentions {
		name := key.destination
		isLocal := len(t.model.members[name]) > 0 || t.scheduled[name]

		if _, byRequest := t.rules.allows(i); byRequest && isLocal {
			names = append(names, name.Short())
		}
	}

	return slices.Compact(slices.Sorted(slices.Values(names)))
}
