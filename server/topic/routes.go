package topic

import (
	"bytes"
	"encoding/json"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/server/state"
)

// Keys of the items about a service's traffic, in the topics upstream and traffic.
const (
	itemPolicy      = "policy"
	itemFullPolicy  = "full-policy"
	itemRoles       = "roles"
	itemConnections = "connections"
	itemRoute       = "route"
	itemRouteStatus = "route-status"
	itemShift       = "shift"
	itemDrill       = "drill"
)

// trafficItems passes each such item of a service to sync, with nil for one that is absent.
func (t *serviceSets) trafficItems(name catalog.Name, sync func(key string, json []byte, revision uint64)) {
	s := t.routed(name)
	policy, revision := state.ServicePolicies.Effective(s, name)
	route, routeRevision := state.Routes.Effective(s, name)
	status, _ := state.RouteStatuses.Get(s, name)
	full := withRules(policy)
	policy, roles := splitRoles(policy)
	policy, connections := splitConnections(policy)
	sync(itemPolicy, policy, revision)
	sync(itemFullPolicy, full, revision)
	sync(itemConnections, connections, revision)
	sync(itemRoles, roles, revision)
	sync(itemRoute, route, routeRevision)
	sync(itemRouteStatus, status.Raw, status.Revision)
}

// withRules returns a policy if it has subset rules or failover rules, and otherwise nil. A 0.7.0 agent looks for subset rules only in
// itemFullPolicy while it has no server, so the next release can drop that item.
func withRules(raw []byte) []byte {
	var p traffic.ServicePolicy
	if !bytes.Contains(raw, []byte(`_rules"`)) || json.Unmarshal(raw, &p) != nil || !p.HasRules() {
		return nil
	}

	return raw
}

// splitRoles moves a service policy's roles, if it has any, to an item of their own, and leaves ordinary subsets in their place.
func splitRoles(raw []byte) (policy, roles []byte) {
	var p traffic.ServicePolicy
	if !bytes.Contains(raw, []byte(`"roles"`)) || json.Unmarshal(raw, &p) != nil || len(p.Roles) == 0 {
		return raw, nil
	}
	policy, _ = json.Marshal(p.WithoutRoles()) // values that were just decoded can be encoded
	roles, _ = json.Marshal(p.Roles)
	return policy, roles
}

// splitConnections moves a service policy's multiplex and aperture settings to an item of their own.
func splitConnections(raw []byte) (policy, connections []byte) {
	var fields map[string]json.RawMessage
	if len(raw) == 0 || json.Unmarshal(raw, &fields) != nil {
		return raw, nil
	}

	moved := map[string]json.RawMessage{}
	for _, name := range []string{"multiplex", "aperture"} {
		if value, ok := fields[name]; ok {
			moved[name] = value
			delete(fields, name)
		}
	}

	if len(moved) == 0 {
		return raw, nil
	}

	policy, _ = json.Marshal(fields) // values that were just decoded can be encoded
	connections, _ = json.Marshal(moved)

	return policy, connections
}

// overlayItems is like trafficItems, for a rollout and a fault drill, which only callers need.
func (t *serviceSets) overlayItems(name catalog.Name, sync func(key string, json []byte, revision uint64)) {
	shift, _ := state.Shifts.Get(t.snapshot, name)
	drill, _ := state.Injections.Get(t.snapshot, name)
	sync(itemShift, shift.Raw, shift.Revision)
	sync(itemDrill, drill.Raw, drill.Revision)
}

// touchOverlay applies a change to a rollout or fault drill. An overlay is valid with any route, so it is never held back. mu is held.
func (t *serviceSets) touchOverlay(c state.Change) {
	name, ok := state.Shifts.Key(c)
	if !ok {
		name, ok = state.Injections.Key(c)
	}
	if set := t.endpoints[name]; ok && set != nil {
		t.overlayItems(name, t.syncTo(set))
	}
}

// ifPresent wraps a refill's put function to skip absent items.
func ifPresent(put func(string, []byte, uint64)) func(string, []byte, uint64) {
	return func(key string, json []byte, revision uint64) {
		if json != nil {
			put(key, json, revision)
		}
	}
}

func (t *serviceSets) fillTraffic(name catalog.Name) {
	t.traffic[name].refill(t.revision(), func(put func(string, []byte, uint64)) {
		t.trafficItems(name, ifPresent(put))
		if raw, revision := t.declaredItem(name); raw != nil {
			put(itemDeclared, raw, revision)
		}

		t.putAdoption(name, put)

		staleKeys := t.stale.keysFor(name)
		if len(staleKeys) > 0 {
			put(t.derived(t.traffic[name], itemStaleCallers, staleKeys))
		}
	})
}

// syncTraffic applies a change of a service's route or policy. mu is held.
func (t *Hub) syncTraffic(name catalog.Name) {
	if t.services.traffic[name] != nil {
		t.services.fillTraffic(name)
	}
	set := t.services.endpoints[name]
	if set == nil {
		return
	}
	t.services.trafficItems(name, t.syncTo(set))
	t.services.syncRolePeers(name)
	others := alternatesOf(t.services.routed, name)
	for sub := range set.subs {
		if t.follow(sub, others); sub.visibility == visibilityUnset {
			sub.stream.mark(sub)
		}
	}
	t.followRolePeers(set)
}

// othersOf returns the services that get requests in place of this one, sorted.
func othersOf(s *state.Snapshot, name catalog.Name) []catalog.Name {
	specs := state.Specs(s)(name)
	all := append(specs.Route.Others(), specs.Policy.Others()...)
	slices.SortFunc(all, catalog.Name.Compare)
	return slices.Compact(all)
}
