package vip

import (
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/shape"
	"github.com/meshd/meshd/server/state"
)

// affected returns the services, of this mesh or imported, whose addresses the changes may concern.
func affected(s *state.Snapshot, changes []state.Change) (services []state.ImportKey) {
	for _, c := range changes {
		for _, keyOf := range []func(state.Change) (catalog.Name, bool){state.Services.Key, state.ImplicitServices.Key, state.ServicePolicies.Key} {
			if name, ok := keyOf(c); ok {
				services = append(services, state.ImportKey{Service: name})
			}
		}

		if key, ok := state.Imports.Key(c); ok {
			services = append(services, key)
		}

		if key, ok := state.Instances.Key(c); ok {
			if policy, _ := state.ServicePolicies.Get(s, key.Service); len(policy.Value.Roles) > 0 {
				services = append(services, state.ImportKey{Service: key.Service})
			}
		}
	}

	return services
}

// allServices returns every service that may need an address, some of them twice.
func allServices(s *state.Snapshot) []state.ImportKey {
	services := state.Imports.Keys(s)
	for _, name := range slices.Concat(state.Services.Keys(s), state.ImplicitServices.Keys(s)) {
		services = append(services, state.ImportKey{Service: name})
	}

	return services
}

// absentServices holds, by namespace, the services that keep their addresses although they were removed with their last instance.
type absentServices map[string]map[string]bool

// keep reports whether a service is one of them, and records the result.
func (a absentServices) keep(s *state.Snapshot, name catalog.Name) bool {
	delete(a[name.Namespace], name.Name)

	_, exists := state.Services.Get(s, name)
	if last, _ := state.ImplicitServices.Get(s, name); exists || len(last.Value.Spec.Ports) == 0 || len(a[name.Namespace]) >= shape.MaxAbsent {
		return false
	}

	if a[name.Namespace] == nil {
		a[name.Namespace] = map[string]bool{}
	}

	a[name.Namespace][name.Name] = true

	return true
}

// owners returns everything of some services that needs an address, in order of priority: the services that exist, the absent ones, and
// then selections and imported services.
func owners(s *state.Snapshot, services []state.ImportKey, absent absentServices) []state.AddressOwner {
	var existing, kept, others []state.AddressOwner

	for _, key := range services {
		owner := state.AddressOwner{Service: key.Service, Peer: key.Peer}

		if key.Peer != "" {
			if rec, _ := state.Imports.Get(s, key); len(rec.Value.Spec.Ports) > 0 {
				others = append(others, owner)
			}

			continue
		}

		switch rec, _ := state.Services.Get(s, key.Service); {
		case absent.keep(s, key.Service):
			kept = append(kept, owner)
		case len(rec.Value.Ports) > 0 || rec.Err != nil:
			existing = append(existing, owner)
		default:
			continue
		}

		for _, selector := range selectors(s, key.Service) {
			others = append(others, state.AddressOwner{Service: key.Service, Selector: selector})
		}
	}

	return slices.Concat(existing, kept, others)
}

// selectors returns the parts of a service that get their own address: every subset and role, and its instances if it has roles. Other
// services' instances get none, because most are replaced with every deployment.
func selectors(s *state.Snapshot, service catalog.Name) []string {
	policy, _ := state.ServicePolicies.Get(s, service)

	names := policy.Value.SubsetNames()
	if len(policy.Value.Roles) > 0 {
		names = append(names, memberNames(s, service)...)
		slices.Sort(names)
	}

	return slices.Compact(names)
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
