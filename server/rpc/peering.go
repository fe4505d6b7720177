package rpc

import (
	"bytes"
	"encoding/json"
	"maps"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/peering"
	"github.com/meshd/meshd/server/state"
)

// The topics of peering, and the item that has a peers.Service.
const (
	topicPeers   = "peers"
	topicImport  = "import"
	topicExports = "exports"
	itemImport   = "import"
)

// peerSets are the sets of those topics. topics.mu guards them.
type peerSets struct {
	routes  *itemset
	imports map[state.ImportKey]*itemset
	exports map[catalog.Name]*itemset // by gateway
	domains map[string]string         // that the policies were made with
}

func newPeerSets(s *state.Snapshot) peerSets {
	return peerSets{newItemset(), map[state.ImportKey]*itemset{}, map[catalog.Name]*itemset{}, state.PeerDomains(s)}
}

// kind is that of the topic, except for a peer's service that an upstream topic brings along.
func (sub *subscription) kind() string {
	if sub.peer != "" {
		return topicImport
	}
	return sub.topic.GetKind()
}

func (sub *subscription) imported() state.ImportKey {
	return state.ImportKey{Peer: sub.peer, Service: sub.destination}
}

// derived returns a value as an item. It keeps its revision while it stays the same.
func (t *topics) derived(set *itemset, key string, value any) (string, []byte, uint64) {
	raw, err := json.Marshal(value)
	if err != nil {
		raw = unreadable
	}
	if shown := set.get(key); shown != nil && bytes.Equal(shown.json, raw) {
		return key, raw, min(shown.revision, t.revision())
	}
	return key, raw, t.revision()
}

func (t *topics) fillPeers() {
	t.peering.routes.refill(t.revision(), func(put func(string, []byte, uint64)) {
		for name := range state.Pairings.All(t.snapshot) {
			if route, ok := peering.Route(t.snapshot, name); ok {
				put(t.derived(t.peering.routes, name, route))
			}
		}
	})
}

func (t *topics) fillImport(key state.ImportKey) {
	set := t.peering.imports[key]
	set.refill(t.revision(), func(put func(string, []byte, uint64)) {
		if rec, ok := t.snapshot.Import(key); ok {
			rec.Value.Callers = nil // a host need not know who else may call
			put(t.derived(set, itemService, rec.Value.Spec))
			put(t.derived(set, itemImport, rec.Value))
		}
	})
	set.mark() // the denial may be another
}

func (t *topics) fillExports(gateway catalog.Name) {
	set := t.peering.exports[gateway]
	set.refill(t.revision(), func(put func(string, []byte, uint64)) {
		for name := range state.Exports.All(t.snapshot) {
			if reach, ok := peering.Reach(t.snapshot, gateway, name); ok {
				put(t.derived(set, name.String(), reach))
			}
		}
	})
}

// fillPeering compares all that depends on a peer with the snapshot. mu is held.
func (t *topics) fillPeering() {
	t.fillPeers()
	for key := range t.peering.imports {
		t.fillImport(key)
	}
	for gateway := range t.peering.exports {
		t.fillExports(gateway)
	}
	if domains := state.PeerDomains(t.snapshot); !maps.Equal(domains, t.peering.domains) {
		t.peering.domains = domains
		t.touchIntention(intentions.Key{}, false)
	}
}

// touchPeering applies changes. mu is held.
func (t *topics) touchPeering(changes []state.Change) {
	all := false
	for _, c := range changes {
		if key, ok := state.Imports.Key(c); ok && t.peering.imports[key] != nil {
			t.fillImport(key)
		} else if name, ok := state.Exports.Key(c); ok {
			t.touchIntention(intentions.Key{DestinationNamespace: name.Namespace, Destination: name.Name}, true)
		}
		all = all || c.Kind == state.Peers.Kind() || c.Kind == state.Pairings.Kind()
	}
	if all {
		t.fillPeering()
	}
	if all || state.Peers.Len(t.snapshot) == 0 {
		return
	}
	touched := peering.Touched(t.snapshot, changes)
	for _, spec := range state.Peers.All(t.snapshot) {
		if touched[spec.Value.GatewayRef()] {
			t.fillPeers()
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

// peerVisibility is visibility for the topics of peering.
func (t *topics) peerVisibility(sub *subscription, node catalog.Node) visibility {
	switch {
	case sub.kind() == topicPeers, sub.kind() == topicExports && node.MayRun(sub.destination):
		return visibilityOpen
	case sub.kind() != topicImport || !node.MayRun(sub.source):
		return visibilityClosed
	case peering.Denial(t.snapshot, sub.source, sub.imported()) != "":
		return visibilityDenied
	default:
		return visibilityOpen
	}
}

func (t *topics) peerDenial(sub *subscription) string {
	raw, _ := json.Marshal(map[string]string{"reason": peering.Denial(t.snapshot, sub.source, sub.imported())}) // texts always can be
	return string(raw)
}

// withPeers returns services of this mesh, which have no Peer, and those at peers that the called ones fail over to.
func withPeers(in routing, local []catalog.Name, called ...catalog.Name) (all []state.ImportKey) {
	for _, name := range local {
		all = append(all, state.ImportKey{Service: name})
	}
	for _, name := range called {
		policy, _ := state.ServicePolicies.Get(in(name), name)
		for _, peer := range policy.Value.Peers() {
			all = append(all, state.ImportKey{Peer: peer, Service: name})
		}
	}
	return all
}

// standIns returns all that get the calls of a service in its place.
func standIns(in routing, name catalog.Name) []state.ImportKey {
	return withPeers(in, othersOf(in(name), name), name)
}

// behind returns all that get the requests of an ingress gateway.
func behind(in routing, gateway catalog.Name) []state.ImportKey {
	reach := reachOf(in, gateway)
	return withPeers(in, reach, reach...)
}
