package api

import (
	"fmt"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/state"
)

// lastHolderWarnings warns about roles that would have no healthy holder without the node or instance that target names.
func lastHolderWarnings(s *state.Snapshot, target catalog.InstanceKey) (warnings []string) {
	drained := func(key catalog.InstanceKey) bool { return key == target || target.ID == "" && key.Node == target.Node }
	roleOf := func(key catalog.InstanceKey) string {
		instance, _ := state.Instances.Get(s, key)
		return instance.Value.Meta[catalog.MetaRole]
	}

	for _, service := range servicesOn(s, target.Node) {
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
