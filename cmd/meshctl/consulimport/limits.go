package consulimport

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/internal/platform/envoylimits"
)

// applyServiceDefaults fills the settings that an upstream lacks from its source's service-defaults entry.
func (f federation) applyServiceDefaults(entry consul.Object, namespace string, name consul.Namer, u *catalog.Upstream) {
	config := entry.Object("UpstreamConfig")
	overridesLimits := false

	clusterPeer := ""
	if at := slices.IndexFunc(f.clusterPeers, func(peer string) bool { return peerName(peer) == u.Peer() }); at >= 0 {
		clusterPeer = f.clusterPeers[at]
	}

	for _, o := range config.Objects("Overrides") {
		if o.Anew().Text("Peer") == clusterPeer && name(cmp.Or(o.Text("Namespace"), namespace), o.Text("Name")) == u.Ref() {
			o.Skip("Peer")
			consul.ReadUpstreamConfig(o, u)
			overridesLimits = overridesLimits || o.Has("Limits")
		}
	}

	limits := u.Limits
	consul.ReadUpstreamConfig(config.Object("Defaults"), u)

	if overridesLimits { // Consul replaces the whole block
		u.Limits = limits
	}
}

// convertLimits replaces Envoy's thresholds in the definitions with the mesh's limits.
func (t *translator) convertLimits(protocolOf func(catalog.Name) catalog.Protocol) {
	for _, definitions := range t.Definitions {
		for _, d := range definitions {
			for n, u := range d.Upstreams {
				if u.Limits != (catalog.Limits{}) {
					d.Upstreams[n].Limits = envoylimits.Convert(u.Limits, protocolOf(u.Ref()))
				}
			}
		}
	}
}

// upstreamLimits are Envoy's thresholds for one upstream.
type upstreamLimits struct {
	destination catalog.Name
	// peer is the peer mesh of the destination, if any.
	peer string
	// own are in the registration. effective also includes service-defaults.
	own, effective catalog.Limits
	// protocol is set if the upstream overrides the destination's.
	protocol catalog.Protocol
}

// readLimits adds the thresholds in an upstream's config block to an instance.
func (m *consulModel) readLimits(instance *member, u catalog.Upstream, config consul.Object) {
	source := instance.key.Service

	consul.ReadUpstreamConfig(config, &u)
	own := u.Limits

	if entry, ok := m.entries[api.ServiceDefaults][source]; ok {
		m.federation.applyServiceDefaults(entry.Anew(), source.Namespace, m.names.name, &u)
	}

	instance.limits = append(instance.limits, upstreamLimits{
		destination: u.Ref(), peer: u.Peer(), own: own, effective: u.Limits, protocol: consul.ReadProtocol(config),
	})
}

// limitDifferences returns the upstreams whose limits admit other calls in the mesh, or deliver them differently.
func (c *outcomeComparison) limitDifferences() (all []Unknown) {
	type caller struct {
		node, peer          string
		source, destination catalog.Name
	}

	sidecars := map[caller]int{}

	for source, members := range c.model.members {
		for _, instance := range members {
			for _, limits := range instance.limits {
				sidecars[caller{instance.key.Node, limits.peer, source, limits.destination}]++
			}
		}
	}

	for source, members := range c.model.members {
		for _, instance := range members {
			for _, limits := range instance.limits {
				shared := sidecars[caller{instance.key.Node, limits.peer, source, limits.destination}] > 1

				for _, d := range c.compareLimits(instance, limits, shared) {
					destination := catalog.WithPeer(limits.peer, limits.destination.Short())
					d.Subject = source.Short() + "/" + destination
					all = append(all, unknownOf("service "+source.Short(), "upstream "+destination, d))
				}
			}
		}
	}

	return all
}

// compareLimits returns one upstream's differences, without their subject. shared is set if another instance of the
// service calls the destination from the same host.
func (c *outcomeComparison) compareLimits(instance *member, l upstreamLimits, shared bool) (all []consul.Difference) {
	specs := c.specs[l.destination]
	port, _ := specs.Service.Port("")

	want := envoylimits.Convert(l.effective, cmp.Or(l.protocol, port.Protocol))
	got := c.meshLimits(instance, l, port.Protocol)

	if l.peer == "" {
		got = got.Lower(specs.Policy.For(port.Name).Limits.Limits)
	}

	add := func(kind, text, remedy string) {
		all = append(all, consul.Difference{Kind: kind, Value: []any{l.effective, got}, Text: text, Remedy: remedy})
	}

	if got != want {
		add("changed-limits",
			fmt.Sprintf("has %s in the mesh, but Consul's settings correspond to %s", limitsText(got), limitsText(want)),
			"import again, or set these limits in the upstream or in the destination's service_policy")

		return all
	}

	if want == (catalog.Limits{}) {
		return nil
	}

	if envoylimits.QueuesRequests(l.effective, port.Protocol) {
		add("queued-requests",
			fmt.Sprintf("Envoy sends %d requests at a time and queues the rest, but the mesh sends up to %d at once",
				l.effective.Connections, want.Requests),
			"check that the destination can handle this many concurrent requests")
	}

	if shared {
		add("shared-limits", "each sidecar had its own limits, but a service's instances on one host share them in the mesh",
			"multiply the limits by the number of instances on the host")
	}

	if l.peer == "" && c.hasUncoveredTargets(l.destination, want) {
		add("routed-limits", "Envoy applies the limits to each subset and service that it routes to, "+
			"but the mesh applies them only to the called service as a whole",
			"set the same limits in the service_policy of each other target, or check that its subsets can share them")
	}

	return all
}

// meshLimits returns the limits that an instance's upstream has in the mesh.
func (c *outcomeComparison) meshLimits(instance *member, l upstreamLimits, protocol catalog.Protocol) catalog.Limits {
	if !instance.needsFile { // the agent converts the job's limits, and has no service-defaults
		return envoylimits.Convert(l.own, protocol)
	}

	upstreams := c.files[instance.key].Upstreams

	at := slices.IndexFunc(upstreams, func(u catalog.Upstream) bool { return u.Ref() == l.destination && u.Peer() == l.peer })
	if at < 0 { // missingUpstreams reports it
		return envoylimits.Convert(l.effective, protocol)
	}

	return upstreams[at].Limits
}

// hasUncoveredTargets reports whether Consul can send a service's calls to another service whose policy lacks the
// limits, or to several subsets of one service.
func (c *outcomeComparison) hasUncoveredTargets(service catalog.Name, limits catalog.Limits) bool {
	subsets := map[catalog.Name]map[string]bool{}

	for _, route := range c.model.routes(service) {
		for _, leg := range c.model.legs(route.to) {
			for _, to := range leg.targets {
				put(subsets, to.service, to.subset, true)
			}
		}
	}

	for target, used := range subsets {
		specs := c.specs[target]
		covered := target == service || specs.Policy.For(specs.PortName("")).Limits.Limits == limits

		if !covered || len(used) > 1 {
			return true
		}
	}

	return false
}

func limitsText(l catalog.Limits) string {
	if l == (catalog.Limits{}) {
		return "no limits"
	}

	return fmt.Sprintf("limits { connections = %d, pending = %d, requests = %d }", l.Connections, l.Pending, l.Requests)
}
