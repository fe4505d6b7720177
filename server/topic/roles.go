package topic

import (
	"encoding/json"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/server/state"
)

// itemRolePeers is the key of a service's role peers and their claims. It belongs to the local service, because a claim must
// contest a role even for a caller that the peer mesh denies.
const itemRolePeers = "role-peers"

// rolePeersItem returns the item itemRolePeers, or nil if the service has no role peers.
func (t *serviceSets) rolePeersItem(name catalog.Name) []byte {
	policy, _ := state.ServicePolicies.Get(t.routed(name), name)
	if len(policy.Value.RolePeers) == 0 {
		return nil
	}

	raw, _ := json.Marshal(struct { // marshaling strings can't fail
		Peers  []string            `json:"peers"`
		Claims []traffic.PeerClaim `json:"claims,omitempty"`
	}{policy.Value.RolePeers, state.PeerClaims(t.snapshot, policy.Value)})

	return raw
}

// syncRolePeers applies a change of a service's policy, or of an import of the same name. Hub.mu is held.
func (t *serviceSets) syncRolePeers(name catalog.Name) {
	set := t.endpoints[name]
	if set == nil {
		return
	}

	if raw := t.rolePeersItem(name); raw != nil {
		t.syncTo(set)(t.derived(set, itemRolePeers, json.RawMessage(raw)))
	} else {
		t.syncTo(set)(itemRolePeers, nil, 0)
	}
}

// followRolePeers updates the subscriptions to the services that route to a set's service, whose role peers may have changed.
// mu is held.
func (t *Hub) followRolePeers(set *itemset) {
	var senders []*subscription

	for sub := range set.subs {
		if sub.parent != nil && sub.parent.kind() == topicUpstream {
			senders = append(senders, sub.parent)
		}
	}

	for _, sub := range senders {
		t.follow(sub, alternatesOf(t.services.routed, sub.destination))

		if sub.visibility == visibilityUnset {
			sub.stream.mark(sub)
		}
	}
}
