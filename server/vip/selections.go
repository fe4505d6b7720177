package vip

import (
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/state"
)

// selections returns what gets an address in addition to this mesh's services, in a stable order: every subset and role, the instances of
// services with roles, and imported services. Other services' instances get none, because most are replaced with every deployment.
// followsInstances reports whether the result depends on instances.
func selections(s *state.Snapshot) (all []state.AddressOwner, followsInstances bool) {
	for name, policy := range state.ServicePolicies.All(s) {
		selectors := policy.Value.SubsetNames()
		if len(policy.Value.Roles) > 0 {
			selectors, followsInstances = append(selectors, memberNames(s, name)...), true
			slices.Sort(selectors)
		}
		for _, selector := range slices.Compact(selectors) {
			all = append(all, state.AddressOwner{Service: name, Selector: selector})
		}
	}
	for key, rec := range state.Imports.All(s) {
		if len(rec.Value.Spec.Ports) > 0 {
			all = append(all, state.AddressOwner{Service: key.Service, Peer: key.Peer})
		}
	}
	return all, followsInstances
}

// memberNames returns the node names and instance IDs that select exactly one of a service's instances and are valid DNS labels.
func memberNames(s *state.Snapshot, service catalog.Name) (names []string) {
	matches := map[string]int{}
	for key, rec := range s.InstancesOf(service) {
		if len(rec.Value.Ports) == 0 {
			continue
		}
		if matches[key.Node]++; key.ID != key.Node {
			matches[key.ID]++
		}
	}
	for name, n := range matches {
		// The default ID is the service's name, which stops being unique as soon as there is a second instance.
		if n == 1 && name != service.Name && catalog.CheckLabel(name) == nil {
			names = append(names, name)
		}
	}
	return names
}
