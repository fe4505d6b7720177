package state

import (
	"encoding/json"
	"iter"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
)

// indexOffline indexes OfflineInstances by node.
const indexOffline = "\x00offline"

// An OfflineInstance is an instance that was removed because its host shut down. It gets no traffic, and no API lists it. Callers probe
// it when they lose the servers. See agent/internal/outage/DESIGN.md.
type OfflineInstance struct {
	// Instance is the catalog.Instance, exactly as it was registered.
	Instance json.RawMessage `json:"instance"`
	// Joined identifies the host, by NodeIdentity.Since.
	Joined time.Time `json:"joined"`
	// Since is when the host shut down, and Until is when its last certificate expires.
	Since time.Time `json:"since"`
	Until time.Time `json:"until"`
}

// OfflineInstances uses the same keys as Instances.
var OfflineInstances = newTable(table[catalog.InstanceKey, OfflineInstance]{
	kind: "offline-instance", encode: encodeInstance, decode: decodeInstance, read: lenient[catalog.InstanceKey, OfflineInstance],
	also: func(k catalog.InstanceKey, _ OfflineInstance) []string {
		return []string{joinPath(indexOffline, k.Node, k.Service.Namespace, k.Service.Name, k.ID)}
	},
})

// OfflineOf yields the offline instances of a service.
func OfflineOf(s *Snapshot, service catalog.Name) iter.Seq2[catalog.InstanceKey, Record[OfflineInstance]] {
	return tableImpl(OfflineInstances).under(s, joinPath(string(OfflineInstances.Kind()), service.Namespace, service.Name)+"/")
}

// OfflineOn returns the offline instances of a node.
func OfflineOn(s *Snapshot, node string) (keys []catalog.InstanceKey) {
	for key := range tableImpl(OfflineInstances).under(s, joinPath(indexOffline, node)+"/") {
		keys = append(keys, key)
	}

	return keys
}

// LastRegistered returns an instance's record, or the one that it had when its host shut down.
func LastRegistered(s *Snapshot, key catalog.InstanceKey) (Record[catalog.Instance], bool) {
	if registered, ok := Instances.Get(s, key); ok {
		return registered, true
	}

	offline, ok := OfflineInstances.Get(s, key)
	if !ok {
		return Record[catalog.Instance]{}, false
	}

	last := Record[catalog.Instance]{Raw: offline.Value.Instance, Revision: offline.Revision}
	last.Err = json.Unmarshal(last.Raw, &last.Value)

	return last, true
}

// Returning returns the JSON of an instance that only its own host has taken out of service, by draining it or shutting down. It returns
// nil for any other instance, including one that an operator has drained, removed or revoked since.
func Returning(s *Snapshot, key catalog.InstanceKey) json.RawMessage {
	if _, _, ok := s.Drained(key); ok {
		return nil
	}

	if registered, ok := Instances.Get(s, key); ok {
		status, _ := InstanceStatuses.Get(s, key)
		if !status.Value.Drain || len(registered.Value.Ports) == 0 && registered.Value.MeshGateway == nil {
			return nil
		}

		return registered.Raw
	}

	offline, ok := OfflineInstances.Get(s, key)
	if !ok || offline.Err != nil || !mayReturn(s, key, offline.Value.Joined) {
		return nil
	}

	return offline.Value.Instance
}

// mayReturn reports whether the host that joined at the given time could register an instance again, undrained.
func mayReturn(s *Snapshot, key catalog.InstanceKey, joined time.Time) bool {
	host, ok := HostOf(s, key.Node)
	if !ok || !host.Since.Equal(joined) || NodeRevoked(s, key.Node) {
		return false
	}

	node, declared := Nodes.Get(s, key.Node)
	if !s.Forgotten(key.Node) {
		return node.Value.MayRun(key.Service)
	}

	tombstone, _ := ForgottenNodes.Get(s, key.Node)
	if !declared {
		node.Value = tombstone.Value.Node
	}

	drained := slices.ContainsFunc(tombstone.Value.InstanceDrains, func(d InstanceDrain) bool {
		return d.Namespace == key.Service.Namespace && d.Service == key.Service.Name && d.ID == key.ID
	})

	return !drained && tombstone.Value.Drain == nil && node.Value.MayRun(key.Service)
}
