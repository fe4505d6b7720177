package topic

import (
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/server/peering"
	"github.com/meshd/meshd/server/state"
)

// routeItem is an item of the peers topic.
type routeItem struct {
	peers.Route

	// Returning has the addresses, by node, of the local mesh gateways that hosts may try when they lose the servers.
	Returning map[string]string `json:"returning,omitempty"`
}

// returningItem is the key, in the upstream topic, of an instance that callers may probe when they lose the servers. Its value is a
// catalog.Instance.
func returningItem(k catalog.InstanceKey) string { return "returning/" + k.Node + "/" + k.ID }

// returning returns an instance's returningItem, with nil JSON if it has none.
func (t *serviceSets) returning(key catalog.InstanceKey) (item string, raw []byte, revision uint64) {
	instance := state.Returning(t.snapshot, key)
	if instance == nil {
		return returningItem(key), nil, 0
	}

	return t.derived(t.endpoints[key.Service], returningItem(key), instance)
}

// returningItems passes the returningItem of each instance of a service to sync.
func (t *serviceSets) returningItems(service catalog.Name, sync func(key string, json []byte, revision uint64)) {
	for key := range t.snapshot.InstancesOf(service) {
		sync(t.returning(key))
	}

	for key := range state.OfflineOf(t.snapshot, service) {
		sync(t.returning(key))
	}
}

// touchOffline applies a change to an offline instance, or to the records that decide whether it may return. mu is held.
func (t *serviceSets) touchOffline(c state.Change) {
	if key, ok := state.OfflineInstances.Key(c); ok {
		t.syncInstance(key)
	}

	if node, ok := peering.MembershipChange(c); ok {
		for _, key := range state.OfflineOn(t.snapshot, node) {
			t.syncInstance(key)
		}
	}
}

func affectsOffline(c state.Change) bool {
	_, ok := peering.MembershipChange(c)
	return ok || c.Kind == state.OfflineInstances.Kind()
}
