package peering

import (
	"cmp"
	"encoding/json"
	"hash/crc32"
	"slices"
	"sync"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/shape"
	"github.com/meshd/meshd/server/state"
)

// maxService bounds the JSON of one exported service.
const maxService = 128 << 10

func advertised(s *state.Snapshot, spec peers.Peer) []string {
	if len(spec.Advertise) > 0 {
		return spec.Advertise
	}
	return atMost(s.Addresses(), peers.MaxAddresses)
}

func atMost[T any](all []T, n int) []T { return all[:min(len(all), n)] }

// site returns the description of this mesh that is sent to a peer.
func (m *Manager) site(s *state.Snapshot, peer string) state.Site {
	spec, _ := state.Peers.Get(s, peer)
	site := state.Site{TrustDomain: m.cfg.TrustDomain, Revoked: atMost(s.RevokedKeys(), maxRevoked), Draining: s.CAStep().Drain}
	site.FeatureLevel = catalog.FeatureLevel
	site.Gateways = advertisedGateways(s, spec.Value.GatewayRef())
	for _, root := range m.cfg.Roots().Roots(m.cfg.TrustDomain) {
		site.Roots = append(site.Roots, root.Raw)
	}
	if pairing, _ := state.Pairings.Get(s, peer); !pairing.Value.Token.IsZero() {
		site.Servers = advertised(s, spec.Value)
	}
	return site
}

func endpoints(s *state.Snapshot, service catalog.Name) (all []catalog.Endpoint) {
	for key, rec := range s.InstancesOf(service) {
		status, _ := state.InstanceStatuses.Get(s, key)
		lease, _ := state.Leases.Get(s, key.Node)
		_, _, drained := s.Drained(key)
		status.Value.Drain = status.Value.Drain || drained
		all = append(all, catalog.Endpoint{Instance: rec.Value, Status: status.Value, Stale: lease.Value.Lost})
	}
	return all
}

// gateways returns the usable mesh gateways, as addressed from this mesh and from a peer, and the nodes of the gateways that must not be
// used.
func gateways(s *state.Snapshot, service catalog.Name) (inner, outer peers.Gateways, drained []string) {
	all := slices.DeleteFunc(endpoints(s, service), func(e catalog.Endpoint) bool { return e.Instance.MeshGateway == nil })
	for _, e := range all {
		if e.Tier() == catalog.TierRefused {
			drained = append(drained, e.Instance.Node)
		}
	}
	use, _ := catalog.SelectEndpoints(all)
	use = atMost(use, peers.MaxAddresses)
	inner = peers.Gateways{Service: service, Count: len(use)}
	for _, e := range use {
		inner.Epoch = crc32.Update(inner.Epoch, crc32.IEEETable, []byte(e.Instance.Node+"/"+e.Instance.Meta[peers.ProxyMeta]))
	}
	outer = inner
	for _, e := range use {
		g := e.Instance.MeshGateway
		if inner.Addresses = append(inner.Addresses, g.Address(e.Instance.MeshAddress)); g.WANAddress != "" {
			outer.Addresses = append(outer.Addresses, g.WANAddress)
		}
	}
	return inner, outer, drained
}

// Route returns what hosts need to reach a peer, and false if it is not paired.
func Route(s *state.Snapshot, peer string) (peers.Route, bool) {
	spec, _ := state.Peers.Get(s, peer)
	pairing, _ := state.Pairings.Get(s, peer)
	site := pairing.Value.Site
	r := peers.Route{TrustDomain: site.TrustDomain, Direct: spec.Value.Direct, Far: site.Gateways, Draining: site.Draining}
	r.Datacenter = spec.Value.Datacenter
	r.Near, _, r.Drained = gateways(s, spec.Value.GatewayRef())
	return r, pairing.Value.Paired()
}

func instances(s *state.Snapshot, service catalog.Name, specs traffic.Specs) []peers.Instance {
	return exportEndpoints(s, service, specs, endpoints(s, service))
}

// exportEndpoints omits what a peer doesn't need: tags, meta, checks, and the port number of a service with one port.
func exportEndpoints(s *state.Snapshot, service catalog.Name, specs traffic.Specs, registered []catalog.Endpoint) (all []peers.Instance) {
	spec, _ := state.Services.Get(s, service)
	memberships := map[string]traffic.Membership{}
	outside := map[string]func(catalog.Instance) []string{}
	for n, e := range specs.ResolveRoles(registered) {
		i := peers.Instance{Node: e.Instance.Node, ID: exportedID(registered[n].Instance), Address: e.Instance.MeshAddress, Weight: e.Instance.Weight, Tier: e.Tier()}
		if role, declared := specs.Policy.Roles.Find(registered[n].Instance.Meta[catalog.MetaRole]); declared {
			i.Stale = e.Stale
			if i.ID == e.Instance.ID {
				i.Role = role.Name
			}
		}
		for _, p := range e.Instance.Ports {
			if _, ok := memberships[p.Name]; !ok {
				declared, _ := spec.Value.Port(p.Name)
				memberships[p.Name] = specs.Membership(p.Name)
				outside[p.Name] = specs.Outside(catalog.ServicePort{Name: p.Name, Protocol: declared.Protocol.OrAuto()})
			}
			port := peers.Port{Name: p.Name, Subsets: memberships[p.Name].Serving(e), Outside: outside[p.Name](e.Instance)}
			if max(len(spec.Value.Ports), len(e.Instance.Ports)) > 1 && !p.Alias {
				port.Number = p.Port
			}
			i.Ports = append(i.Ports, port)
		}
		if len(i.Ports) > 0 && validInstance(i) { // otherwise the peer would reject the whole service
			all = append(all, i)
		}
	}
	return all
}

// validInstance validates an instance whose Port.Subsets still include those that a rollout derives.
func validInstance(i peers.Instance) bool {
	i.Ports = slices.Clone(i.Ports)
	for n, port := range i.Ports {
		i.Ports[n].Subsets, i.Ports[n].RolloutSubsets = nil, port.Subsets
	}
	return i.Validate() == nil
}

// exportedID returns the ID from which a peer mesh derives an instance's server names. For the holder of a role, that is the role's ID,
// so that the instance's proxy enforces the role against callers of any version.
func exportedID(i catalog.Instance) string {
	if len(i.Ports) > 0 && proxy.RegisteredByRole(i, i.Ports[0]) {
		return catalog.RoleID(i.ID, i.Meta[catalog.MetaRole])
	}
	return i.ID
}

// Reach returns what a mesh gateway needs to know about a service, and false if the service isn't exported to any of the gateway's peers.
func Reach(s *state.Snapshot, gateway, service catalog.Name) (peers.Reach, bool) {
	export := state.ExportOf(s, service)
	if !s.HasExport(service) || !slices.ContainsFunc(export.To, func(peer string) bool {
		spec, ok := state.Peers.Get(s, peer)
		return ok && spec.Value.GatewayRef() == gateway
	}) {
		return peers.Reach{}, false
	}

	// The gateway has no use for subsets, but they determine which instances the peer meshes know about.
	specs := state.Specs(s)(service)
	all := appendMissing(instances(s, service, specs), returningInstances(s, service, specs))
	r := peers.Reach{To: export.To}
	r.Instances = sample(all, len(all), meshpb.MaxItem-jsonSize(r))

	for i := range r.Instances {
		r.Instances[i].Role, r.Instances[i].Stale = "", false
		for port := range r.Instances[i].Ports {
			r.Instances[i].Ports[port].Subsets, r.Instances[i].Ports[port].Outside = nil, nil
		}
		if r.Instances[i].Tier != catalog.TierStale { // the gateway gives up sooner on a stale node
			r.Instances[i].Tier = 0 // health would change the gateway's plan all the time
		}
	}
	return r, true
}

// export returns the JSON of a peers.Service, or nil if the peer may not see it.
func (st *stream) export(s *state.Snapshot, name catalog.Name) []byte {
	specs := state.Specs(s)(name)
	if !state.Exported(s, name, st.peer) {
		return nil
	}
	spec := specs.Service
	if sh := shape.Of(s, name); sh.Absent || sh.Changing() {
		spec = sh.Effective()
	}
	if spec.Name == "" {
		return nil
	}
	policy, _ := s.Policy(st.cfg.TrustDomain, name) // nil has no callers
	out := peers.Service{Spec: spec, Instances: st.exportedInstances(s, name, specs), Callers: policy.Callers(st.domain)}
	if out.Spec.Owner = ""; len(out.Callers) > peers.MaxCallers {
		out.Callers = map[string]bool{"*/*": true}
	}
	out.Select(specs)
	if len(specs.PeerClaims) > 0 {
		out.Rivals = rivals(specs, endpoints(s, name), st.peer)
	}
	slices.SortStableFunc(out.Instances, func(a, b peers.Instance) int { return cmp.Compare(b.Tier, a.Tier) })

	all := out.Instances
	out.Instances = nil
	out.Instances = sample(all, peers.MaxInstances, maxService-jsonSize(out)-len(`,"instances":`))
	if len(out.Instances) < len(all) && out.Selection != nil {
		out.Selection.Roles = nil // callers would close their sessions with the holders that the sample omits
	}

	raw, _ := json.Marshal(out) // marshaling strings and numbers can't fail
	return raw
}

// Touched returns the services whose exports may be affected by changes.
func Touched(s *state.Snapshot, changes []state.Change) map[catalog.Name]bool {
	names := map[catalog.Name]bool{}
	exported := sync.OnceValue(s.ExportedServices)
	// Local denies extend to a datacenter's callers, so an export's Callers also depend on them, their labels and the feature level.
	extends := sync.OnceValue(func() bool { return len(s.Datacenters()) > 0 })
	for _, c := range changes {
		if node, ok := MembershipChange(c); ok {
			for _, key := range state.OfflineOn(s, node) {
				names[key.Service] = true
			}
		}

		if name, ok := keyOf(c, state.Services.Key, state.ImplicitServices.Key, state.ServicePolicies.Key, state.Shifts.Key); ok {
			names[name] = true
		} else if key, ok := state.Imports.Key(c); ok {
			if policy, _ := state.ServicePolicies.Get(s, key.Service); len(policy.Value.RolePeers) > 0 {
				names[key.Service] = true
			}
		} else if key, ok := state.ExportChange(c); ok {
			for _, name := range s.CoveredByExport(key) {
				names[name] = true
			}
		} else if key, ok := keyOf(c, state.Instances.Key, state.InstanceStatuses.Key, state.InstanceDrains.Key, state.OfflineInstances.Key); ok {
			names[key.Service] = true
		} else if node, ok := keyOf(c, state.Leases.Key, state.NodeDrains.Key); ok {
			for key := range s.InstancesOn(node) {
				names[key.Service] = true
			}
		} else if key, ok := state.Intentions.Key(c); ok && (key.SourceTrustDomain != "" || extends()) {
			for _, name := range exported() {
				if key.CoversDestination(name) {
					names[name] = true
				}
			}
		} else if peer, ok := state.Pairings.Key(c); ok { // a peer mesh's role claims count only while its catalog is complete
			for name, policy := range state.ServicePolicies.All(s) {
				if slices.Contains(policy.Value.RolePeers, peer) {
					names[name] = true
				}
			}
		} else if c.Kind == state.Peers.Kind() || (c.Kind == state.Labels.Kind() || c.Kind == state.Clusters.Kind()) && extends() {
			for _, name := range exported() {
				names[name] = true
			}
		}
	}
	return names
}

func keyOf[K any](c state.Change, tables ...func(state.Change) (K, bool)) (key K, ok bool) {
	for _, read := range tables {
		if key, ok = read(c); ok {
			break
		}
	}
	return key, ok
}
