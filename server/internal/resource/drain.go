package resource

import (
	"fmt"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/availability"
	"github.com/meshd/meshd/server/explain"
	"github.com/meshd/meshd/server/state"
)

// WarnOfDrain warns about services and roles that would have no healthy instance without the node or instance that key names.
func (t *Transaction) WarnOfDrain(key catalog.InstanceKey) {
	s := t.tx.Snapshot()
	t.result.Warnings = slices.Concat(t.result.Warnings, lastInstanceWarnings(s, key), lastHolderWarnings(s, key))
}

// lastInstanceWarnings warns about services that would have no healthy instance without the node or instance that key names.
func lastInstanceWarnings(s *state.Snapshot, key catalog.InstanceKey) []string {
	if key.ID != "" {
		if servedWithout(s, key.Service, func(other catalog.InstanceKey) bool { return other == key }) {
			return nil
		}
		return []string{fmt.Sprintf("service %s has no other healthy instance", key.Service.Short())}
	}
	var warnings []string
	for _, service := range ServicesOn(s, key.Node) {
		if !servedWithout(s, service, func(other catalog.InstanceKey) bool { return other.Node == key.Node }) {
			warnings = append(warnings, fmt.Sprintf("service %s has no healthy instance on another node", service.Short()))
		}
	}
	return warnings
}

// ServicesOn returns the services with an instance on a node, sorted and without duplicates.
func ServicesOn(s *state.Snapshot, node string) []catalog.Name {
	var services []catalog.Name
	for key := range s.InstancesOn(node) {
		services = append(services, key.Service)
	}
	return slices.Compact(services)
}

// servedWithout reports whether a service remains available without the instances selected by ends, or has no ports.
func servedWithout(s *state.Snapshot, service catalog.Name, ends func(catalog.InstanceKey) bool) bool {
	svc, ok := state.Services.Get(s, service)
	if !ok || len(svc.Value.Ports) == 0 {
		return true
	}
	for key := range s.InstancesOf(service) {
		if availability.StateOf(explain.InstanceStatus(s, key)) == availability.Serving && !ends(key) {
			return true
		}
	}
	return false
}

// withdrawn warns about the instances that a node loses when it is restricted to the services accepted by may. It takes into account other
// node changes in the same transaction.
func withdrawn(tx *state.Tx, node string, may func(catalog.Name) bool) []string {
	var warnings []string
	for _, service := range ServicesOn(tx.Snapshot(), node) {
		if may(service) {
			continue
		}
		text := fmt.Sprintf("node %s is no longer allowed to run %s: its instances on that node are removed from the mesh", node, service.Short())
		if !servedWithout(tx.Snapshot(), service, func(other catalog.InstanceKey) bool {
			if other.Node == node {
				return true
			}
			rec, ok := state.Nodes.Get(tx, other.Node)
			return !ok || rec.Err != nil || !rec.Value.MayRun(service)
		}) {
			text += ", and the service has no healthy instance on another node"
		}
		warnings = append(warnings, text)
	}
	return warnings
}

// lastHolderWarnings warns about roles that would have no healthy holder without the node or instance that target names.
func lastHolderWarnings(s *state.Snapshot, target catalog.InstanceKey) (warnings []string) {
	drained := func(key catalog.InstanceKey) bool { return key == target || target.ID == "" && key.Node == target.Node }
	roleOf := func(key catalog.InstanceKey) string {
		instance, _ := state.Instances.Get(s, key)
		return instance.Value.Meta[catalog.MetaRole]
	}

	for _, service := range ServicesOn(s, target.Node) {
		affected := map[string]bool{}

		for key := range s.InstancesOf(service) {
			if drained(key) {
				affected[roleOf(key)] = true
			}
		}

		policy, _ := state.ServicePolicies.Get(s, service)
		for _, role := range policy.Value.Roles {
			excluded := func(key catalog.InstanceKey) bool { return drained(key) || roleOf(key) != role.Name }

			if affected[role.Name] && !servedWithout(s, service, excluded) {
				warnings = append(warnings, fmt.Sprintf(
					"service %s has no other healthy instance with the role %s: a drain doesn't move the role, so new calls for it will fail",
					service.Short(), role.Name))
			}
		}
	}

	return warnings
}
