package topic

import (
	"maps"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/intentions/datacenter"
	"github.com/meshd/meshd/server/peering"
	"github.com/meshd/meshd/server/state"
)

// The peering topics, and the key of the item that contains a peers.Service.
const (
	topicPeers   = "peers"
	topicImport  = "import"
	topicExports = "exports"
	itemImport   = "import"
	// itemFallback replaces itemImport on a host that has lost the servers.
	itemFallback = "import:fallback"
)

// peerSets holds the topics of peering. Hub.mu guards it.
type peerSets struct {
	*view

	routes  *itemset
	imports map[state.ImportKey]*itemset
	exports map[catalog.Name]*itemset // by gateway
	domains map[string]string         // the trust domains that the policies were compiled with
	// datacenters are the peers that the policies extend local denies to.
	datacenters []datacenter.Peer
}

func newPeerSets(v *view) *peerSets {
	return &peerSets{v, newItemset(), map[state.ImportKey]*itemset{}, map[catalog.Name]*itemset{}, state.PeerDomains(v.snapshot), v.snapshot.Datacenters()}
}

func (t *peerSets) fillPeers() {
	t.routes.refill(t.revision(), func(put func(string, []byte, uint64)) {
		for name := range state.Peers.All(t.snapshot) {
			route, paired := peering.Route(t.snapshot, name)
			if !paired { // hosts still need the name, so that calls for that datacenter don't stay local
				put(t.derived(t.routes, name, struct{}{}))
				continue
			}

			item := routeItem{Route: route, Returning: peering.ReturningGateways(t.snapshot, route.Near.Service)}
			put(t.derived(t.routes, name, item))
		}
	})
}

func (t *peerSets) fillImport(key state.ImportKey) {
	set := t.imports[key]
	set.refill(t.revision(), func(put func(string, []byte, uint64)) {
		if rec, ok := t.snapshot.Import(key); ok {
			rec.Value.Callers, rec.Value.Rivals = nil, nil // a host need not know who else may call
			put(t.derived(set, itemService, rec.Value.Spec))

			current := peering.WithoutReturning(rec.Value)

			if fallback, ok := peering.Fallback(rec.Value); ok {
				put(t.derived(set, itemFallback, fallback))

				stream, _ := state.PeerStreams.Get(t.snapshot, key.Peer)
				if stream.Value.Error != "" { // the peer mesh can't report that the instances have returned
					current = fallback
				}
			}

			put(t.derived(set, itemImport, current))
		}
	})
	set.mark() // the denial reason may have changed
}

// fillFallbacks updates the imports that depend on whether a peer mesh is connected.
func (t *peerSets) fillFallbacks(peer string) {
	for key := range t.imports {
		if key.Peer != peer {
			continue
		}

		rec, _ := t.snapshot.Import(key)
		if _, ok := peering.Fallback(rec.Value); ok {
			t.fillImport(key)
		}
	}
}

func (t *peerSets) fillExports(gateway catalog.Name) {
	set := t.exports[gateway]
	set.refill(t.revision(), func(put func(string, []byte, uint64)) {
		for _, name := range t.snapshot.ExportedServices() {
			if reach, ok := peering.Reach(t.snapshot, gateway, name); ok {
				put(t.derived(set, name.String(), reach))
			}
		}
	})
}

// fillPeering reconciles everything that depends on a peer mesh with the snapshot, except the exports. mu is held.
func (t *Hub) fillPeering() {
	t.peering.fillPeers()
	for key := range t.peering.imports {
		t.peering.fillImport(key)
	}
	for name := range t.services.endpoints {
		t.services.syncRolePeers(name)
	}
	domains, datacenters := state.PeerDomains(t.snapshot), t.snapshot.Datacenters()
	if !maps.Equal(domains, t.peering.domains) || !slices.Equal(datacenters, t.peering.datacenters) {
		t.peering.domains, t.peering.datacenters = domains, datacenters
		t.touchIntention(intentions.Key{}, false)
	}
}

// touchPeering applies changes to the peering topics. mu is held.
func (t *Hub) touchPeering(changes []state.Change) {
	all := false
	for _, c := range changes {
		if key, ok := state.Imports.Key(c); ok {
			t.services.syncRolePeers(key.Service)
			if t.peering.imports[key] != nil {
				t.peering.fillImport(key)
			}
		} else if peer, ok := state.PeerStreams.Key(c); ok {
			t.peering.fillFallbacks(peer)
		} else if name, ok := state.ExportChange(c); ok {
			t.touchIntention(intentions.Key{DestinationNamespace: name.Namespace, Destination: name.Name}, true)
		}
		all = all || c.Kind == state.Peers.Kind() || c.Kind == state.Pairings.Kind() ||
			c.Kind == state.Clusters.Kind() && len(t.peering.datacenters) > 0 // extended denies depend on the feature level
	}
	if all {
		t.fillPeering()
	} else if state.Peers.Len(t.snapshot) == 0 {
		return
	}
	touched := peering.Touched(t.snapshot, changes)
	for _, spec := range state.Peers.All(t.snapshot) {
		if touched[spec.Value.GatewayRef()] || slices.ContainsFunc(changes, affectsOffline) {
			t.peering.fillPeers()
			break
		}
	}
	for gateway, set := range t.peering.exports {
		for name := range touched {
			if reach, ok := peering.Reach(t.snapshot, gateway, name); ok {
				t.syncTo(set)(t.derived(set, name.String(), reach))
			} else {
				t.syncTo(set)(name.String(), nil, 0)
			}
		}
	}
}

// withPeers returns keys for the local services, which have no Peer, and for the peer mesh services that the called ones route or
// fail over to.
func withPeers(in routing, local []catalog.Name, called ...catalog.Name) (all []state.ImportKey) {
	for _, name := range local {
		all = append(all, state.ImportKey{Service: name})
		if slices.Contains(called, name) {
			continue
		}
		policy, _ := state.ServicePolicies.Get(in(name), name)
		for _, peer := range policy.Value.RolePeers { // unlike its failover, a service's roles also apply to a route's calls
			all = append(all, state.ImportKey{Peer: peer, Service: name})
		}
	}
	for _, name := range called {
		policy, _ := state.ServicePolicies.Get(in(name), name)
		for _, peer := range policy.Value.Peers() {
			all = append(all, state.ImportKey{Peer: peer, Service: name})
		}
	}
	for _, name := range called {
		route, _ := state.Routes.Get(in(name), name)
		for _, ref := range route.Value.Imports() {
			if key := (state.ImportKey{Peer: ref.Peer, Service: ref.Service}); !slices.Contains(all, key) {
				all = append(all, key)
			}
		}
	}
	return all
}

// alternatesOf returns the services that may receive calls in place of the named one.
func alternatesOf(in routing, name catalog.Name) []state.ImportKey {
	return withPeers(in, othersOf(in(name), name), name)
}

// gatewayBackends returns the services that receive an ingress gateway's requests.
func gatewayBackends(in routing, gateway catalog.Name) []state.ImportKey {
	reach := reachOf(in, gateway)
	all := withPeers(in, reach, reach...)
	rec, _ := state.Gateways.Get(in(gateway), gateway)
	for _, u := range rec.Value.Imports() {
		if key := (state.ImportKey{Peer: u.Peer(), Service: u.Ref()}); !slices.Contains(all, key) {
			all = append(all, key)
		}
	}
	return all
}
