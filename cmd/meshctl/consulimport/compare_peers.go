package consulimport

import (
	"cmp"
	"maps"
	"reflect"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/internal/platform/consul"
)

// remoteComparisons returns a comparison for the callers in each other datacenter and cluster peer, and in each
// other peer mesh that the manifests export to.
func (r *Result) remoteComparisons(local *comparison) (all []*comparison) {
	byPeer := map[string]*comparison{}
	add := func(peer string, rules ruleSet, exported func(catalog.Name) bool) {
		c := *local
		c.peer, c.consul, c.exported = peer, rules, exported
		byPeer[peer] = &c
	}

	for _, export := range local.mesh.exports {
		for _, peer := range export.To {
			add(peer, ruleSet{}, func(catalog.Name) bool { return false })
		}
	}

	for _, name := range r.federation.datacenters {
		add(peerName(name), r.rules, nil)
	}

	for _, name := range r.federation.clusterPeers {
		rules := ruleSet{intentions: r.peerRules[name], allowByDefault: r.rules.allowByDefault}
		add(peerName(name), rules, func(service catalog.Name) bool { return r.model.isExported(service, name) })
	}

	for _, peer := range slices.Sorted(maps.Keys(byPeer)) {
		all = append(all, byPeer[peer])
	}

	return all
}

// exportOf returns the union of a service's own export and its namespace's.
func (m mesh) exportOf(service catalog.Name) peers.Export {
	own, namespace := m.exports[service], m.exports[catalog.Name{Namespace: service.Namespace, Name: peers.AllServices}]

	return peers.Export{To: slices.Concat(own.To, namespace.To), ListTo: slices.Concat(own.ListTo, namespace.ListTo)}
}

// unlistedServices returns a difference for each datacenter that can't look up every service, as it can in Consul.
func (c *outcomeComparison) unlistedServices() (all []Unknown) {
	for _, datacenter := range c.model.federation.datacenters {
		var unlisted []string

		for _, name := range c.names {
			inCatalog := len(c.model.members[name]) > 0 || name.Name == Other
			if inCatalog && !slices.Contains(c.mesh.exportOf(name).ListTo, peerName(datacenter)) {
				unlisted = append(unlisted, name.Short())
			}
		}

		if len(unlisted) > 0 {
			all = append(all, unknownOf("datacenter "+datacenter, "", consul.Difference{
				Kind: "not-listed", Subject: datacenter, Value: unlisted,
				Text:   "its clients can look up " + shortList(unlisted) + " in Consul, but not in the mesh",
				Remedy: "add it to list_to in the export",
			}))
		}
	}

	return all
}

// remoteRouting returns a difference for each service that is called across meshes, and whose config entries affect
// those calls. The mesh applies no routes or service policies to them.
func (c *outcomeComparison) remoteRouting() (all []Unknown) {
	m := c.model
	calledIn := map[catalog.Name][]string{} // the datacenters that upstreams name

	for _, call := range m.calls {
		if call.from != call.to && (call.from == m.federation.local || call.to == m.federation.local) {
			calledIn[call.destination] = distinct(calledIn[call.destination], []string{call.to})
		}
	}

	for _, name := range c.names {
		if slices.ContainsFunc(m.federation.clusterPeers, func(peer string) bool { return m.isExported(name, peer) }) {
			calledIn[name] = append(calledIn[name], m.federation.local)
		}

		if len(calledIn[name]) == 0 {
			continue
		}

		if settings := m.chainSettings(name, calledIn[name]); len(settings) > 0 {
			all = append(all, unknownOf("service "+name.Short(), "", consul.Difference{
				Kind: "remote-routing", Subject: name.Short(), Value: settings,
				Text: "Consul applies its " + strings.Join(slices.Sorted(maps.Keys(settings)), ", ") +
					" to calls from other datacenters and peers, but the mesh doesn't",
				Remedy: "check that those callers can do without, or point their upstreams at a service that has none",
				Unsafe: slices.ContainsFunc([]string{"Routes", "Splits", "Redirect", "DefaultSubset"}, func(field string) bool {
					return settings[field] != nil
				}),
			}))
		}
	}

	return all
}

// comparePeerFailover compares the parts of a name's calls that leave the mesh, which the outcomes can't follow.
func (n *calledName) comparePeerFailover() (all []consul.Difference) {
	for _, legs := range n.legs {
		for _, leg := range legs {
			for _, port := range n.mesh.ports[n.name] {
				if d, differs := n.compareLeg(leg, len(legs) > 1, n.specs[n.name].Policy.For(port)); differs {
					all = append(all, d)
				}
			}
		}
	}

	return all
}

// peerDestination returns the route destination for a leg that goes to a peer mesh, and has no failover from there.
func (n *calledName) peerDestination(l leg) (traffic.Ref, bool) {
	first := l.targets[0]
	failsOver := slices.ContainsFunc(l.targets, func(to chainTarget) bool { return to != first })
	isPeer := first.remote && n.model.federation.fits(cmp.Or(first.clusterPeer, first.datacenter))

	return traffic.Ref{Peer: first.peerMesh(), Service: first.service}, isPeer && !failsOver
}

// compareSettings compares the settings for calls to a peer mesh's service. Consul takes them from that service's
// resolver, and the mesh from the policy of the name that was called.
func (n *calledName) compareSettings(to traffic.Ref) (d consul.Difference, differs bool) {
	settingsOf := func(service catalog.Name) map[string]any {
		settings := n.model.chainSettings(service, nil)
		return map[string]any{"balance": settings["LoadBalancer"], "connect": settings["ConnectTimeout"], "request": settings["RequestTimeout"]}
	}

	theirs := settingsOf(to.Service)

	return consul.Difference{
		Kind: "remote-settings", Value: []any{to.String(), theirs},
		Text:   "its calls to " + to.String() + " use its own timeouts and load balancing, whereas Consul uses the settings of " + to.Service.Short(),
		Remedy: "copy those settings to its service_policy",
	}, !reflect.DeepEqual(theirs, settingsOf(n.name))
}

func (n *calledName) compareLeg(l leg, isSplit bool, settings traffic.Settings) (d consul.Difference, differs bool) {
	if to, ok := n.peerDestination(l); ok {
		return n.compareSettings(to)
	}

	first := l.targets[0]
	_, hasSubset := settings.Subsets[first.subset]

	var (
		want, got           []string
		elsewhere, misorder bool
	)

	for _, to := range l.targets {
		sameTarget := to.service == first.service && to.subset == first.subset

		switch {
		case !to.remote:
			misorder = misorder || len(want) > 0 && !sameTarget
		case first.remote || to.peerMesh() == "" || !sameTarget || first.service != n.name:
			elsewhere = true
		case first.subset != "" && (to.clusterPeer != "" || !hasSubset):
			elsewhere = true
		case !slices.Contains(want, to.peerMesh()):
			want = append(want, to.peerMesh())
		}
	}

	isStrict := isSplit || slices.ContainsFunc(n.specs[n.name].Route.Rules, func(r traffic.Rule) bool {
		return r.Strict && len(r.To) < 2
	})
	if settings.PeerFailover != nil && first.service == n.name && !isSplit {
		got = settings.PeerFailover.Peers
	}

	d.Value = []any{first.subset, want, got}

	switch {
	case elsewhere:
		d.Kind, d.Value = "remote-target", n.remoteTargets
		d.Text, d.Remedy = remoteCalls, remoteRemedy
	case isStrict && len(want) > 0:
		d.Kind, d.Text = "strict-failover", "its splits fail over to other datacenters in Consul, but strict rules don't"
		d.Remedy = "remove the splitter, or check that its callers can do without this failover"
	case misorder:
		d.Kind, d.Text = "failover-order", "Consul tries another datacenter before a local target, but the mesh tries local targets first"
		d.Remedy, d.Unsafe = "list the local targets first in the service-resolver", true
	case !slices.Equal(want, got):
		d.Kind = "peer-failover"
		d.Text = "fails over to " + peerList(want) + " in Consul, but to " + peerList(got) + " in the mesh"
		d.Remedy = "give all its subsets the same failover, and list those datacenters in its peer_failover"
	default:
		return d, false
	}

	return d, true
}

func peerList(names []string) string {
	return cmp.Or(strings.Join(names, ", then "), "no other datacenter")
}

// shiftsEarly reports whether a policy sends calls to peer meshes while local instances are still available.
func shiftsEarly(policy traffic.ServicePolicy) bool {
	all := []*traffic.PeerFailover{policy.PeerFailover}
	for _, port := range policy.Ports {
		all = append(all, port.PeerFailover)
	}

	return slices.ContainsFunc(all, func(f *traffic.PeerFailover) bool {
		return f != nil && (f.MinHealthy > 1 || f.MaxLatency != 0)
	})
}
