package topic

import (
	"bytes"
	"encoding/json"
	"log/slog"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/state"
)

// Keys of items within topics; meshpb.Topic lists them.
const (
	itemService = "service"
	itemDenied  = "denied"
	itemSpec    = "spec"
)

// serviceSets holds what callers need to reach services: endpoints, routes and gateways. Hub.mu guards it.
type serviceSets struct {
	*view

	endpoints map[catalog.Name]*itemset // topics upstream and instances, by destination
	traffic   map[catalog.Name]*itemset
	gateways  map[catalog.Name]*itemset
	census    Census // of all servers
	holdbacks holdbacks
	stale     *staleCallers
	changing  map[catalog.Name]bool // the destinations whose instances differ from their service
}

func newServiceSets(v *view, access *policySets) *serviceSets {
	return &serviceSets{
		view: v, holdbacks: holdbacks{}, changing: map[catalog.Name]bool{}, stale: newStaleCallers(access),
		endpoints: map[catalog.Name]*itemset{}, traffic: map[catalog.Name]*itemset{}, gateways: map[catalog.Name]*itemset{},
	}
}

func instanceItem(k catalog.InstanceKey) string { return "instance/" + k.Node + "/" + k.ID }

func statusItem(k catalog.InstanceKey) string { return "status/" + k.Node + "/" + k.ID }

func leaseItem(node string) string { return "lease/" + node }

func (t *serviceSets) fillEndpoints(destination catalog.Name) {
	set := t.endpoints[destination]
	set.refill(t.revision(), func(put func(string, []byte, uint64)) {
		t.serviceItems(destination, ifPresent(put))
		t.trafficItems(destination, ifPresent(put))
		t.overlayItems(destination, ifPresent(put))
		t.returningItems(destination, ifPresent(put))
		if raw := t.rolePeersItem(destination); raw != nil {
			put(t.derived(set, itemRolePeers, json.RawMessage(raw)))
		}
		if raw := t.callersItem(destination); raw != nil {
			put(itemCallers, raw, t.revision())
		}
		for key, rec := range t.snapshot.InstancesOf(destination) {
			put(instanceItem(key), rec.Raw, rec.Revision)
			if status, revision, ok := t.status(set, key); ok {
				put(statusItem(key), status, revision)
			}
			if lease, ok := state.Leases.Get(t.snapshot, key.Node); ok {
				put(t.derived(set, leaseItem(key.Node), livenessOf(lease.Raw)))
			}
		}
	})
}

func (t *serviceSets) syncInstance(key catalog.InstanceKey) {
	set, ok := t.endpoints[key.Service]
	if !ok {
		return
	}
	rec, exists := state.Instances.Get(t.snapshot, key)
	exists = exists && !rec.Value.Tenancy.Excluded
	status, revision, has := t.status(set, key)
	changed := set.sync(instanceItem(key), rec.Raw, rec.Revision, exists, t.revision())
	changed = set.sync(statusItem(key), status, revision, exists && has, t.revision()) || changed
	if changed {
		set.mark()
	}
	t.syncLease(key.Service, key.Node)
	t.syncTo(set)(t.returning(key))
}

// status returns an instance's state as callers see it: the agent's report, combined with any operator drain. Its revision never decreases
// while it is published, even when a newer drain is undone. A revision from another generation may be higher than any in this one.
func (t *serviceSets) status(set *itemset, key catalog.InstanceKey) (raw []byte, revision uint64, ok bool) {
	rec, ok := state.InstanceStatuses.Get(t.snapshot, key)
	raw, revision = rec.Raw, rec.Revision
	if _, at, drained := t.snapshot.Drained(key); drained {
		shown := rec.Value
		if !ok || rec.Err != nil {
			shown = catalog.InstanceStatus{Health: catalog.HealthUnknown}
		}
		shown.Drain = true
		merged, err := json.Marshal(shown)
		if err != nil {
			t.log.Error("failed to encode an instance's status", slog.String("instance", instanceItem(key)), slog.Any("error", err))
			return nil, 0, false
		}
		raw, revision, ok = merged, max(revision, at), true
	}
	if shown := set.get(statusItem(key)); ok && shown != nil && shown.revision > revision && shown.revision <= t.revision() {
		revision = shown.revision
		if !bytes.Equal(shown.json, raw) {
			revision = t.revision()
		}
	}
	return raw, revision, ok
}

// liveness is the part of a catalog.Lease that callers need. The rest changes with every stream, so publishing it would notify every agent
// about every other one when a fleet reconnects, and no subscription could resume.
type liveness struct {
	Lost        bool      `json:"lost,omitzero"`
	Quarantined time.Time `json:"quarantined,omitzero"`
}

// livenessOf returns the value of a lease item. Callers treat a node with an unreadable lease like a node without one.
func livenessOf(lease []byte) liveness {
	var out liveness
	if err := json.Unmarshal(lease, &out); err != nil {
		return liveness{}
	}

	return out
}

// syncLease publishes a node's liveness alongside its instances.
func (t *serviceSets) syncLease(service catalog.Name, node string) {
	set, ok := t.endpoints[service]
	if !ok {
		return
	}

	lease, exists := state.Leases.Get(t.snapshot, node)
	if !exists || !t.snapshot.Runs(node, service) {
		t.syncTo(set)(leaseItem(node), nil, 0)
		return
	}

	t.syncTo(set)(t.derived(set, leaseItem(node), livenessOf(lease.Raw)))
}
