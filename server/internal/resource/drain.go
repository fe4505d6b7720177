package resource

import (
	"fmt"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/internal/availability"
	"github.com/meshd/meshd/server/explain"
	"github.com/meshd/meshd/server/state"
)

// WarnOfDrain warns about services and roles that would have no healthy instance without the node or instance that key names.
func (t *Transaction) WarnOfDrain(key catalog.InstanceKey) {
	s := t.tx.Snapshot()
	statuses := explain.NewStatusReader(s)

	services := []catalog.Name{key.Service}
	if key.ID == "" {
		services = ServicesOn(s, key.Node)
	}

	for _, service := range services {
		if statuses.Moved(service) {
			continue
		}

		var instances []availability.Instance
		for other, rec := range s.InstancesOf(service) {
			instances = append(instances, availability.Instance{Instance: rec.Value, State: availability.StateOf(explain.InstanceStatus(s, other))})
		}

		t.result.Warnings = append(t.result.Warnings, availability.DrainWarnings(service, onlyLocalRoles(s, service), instances, key)...)
	}
}

// onlyLocalRoles returns a service's roles, except for those whose calls an instance in a peer mesh can take.
func onlyLocalRoles(s *state.Snapshot, service catalog.Name) traffic.Roles {
	specs := state.Specs(s)(service)

	return slices.DeleteFunc(slices.Clone(specs.Policy.Roles), func(role traffic.Role) bool {
		return slices.ContainsFunc(specs.PeerClaims, func(claim traffic.PeerClaim) bool { return claim.Serving && claim.Role == role.Name })
	})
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
