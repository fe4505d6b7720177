package availability

import (
	"fmt"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
)

// An Instance is a registered instance with its state.
type Instance struct {
	catalog.Instance

	State State
}

// DrainWarnings warns if a service, or one of its roles, would have no serving instance without target. A target without an ID is a whole
// node. instances are all of the service's instances.
func DrainWarnings(service catalog.Name, roles traffic.Roles, instances []Instance, target catalog.InstanceKey) (warnings []string) {
	affected, served := map[string]bool{}, map[string]bool{} // by role

	for _, instance := range instances {
		role := instance.Meta[catalog.MetaRole]

		switch {
		case len(instance.Ports) == 0: // it only makes calls
		case instance.Key() == target, target.ID == "" && instance.Node == target.Node:
			affected[role] = true
		case instance.State == Serving:
			served[role] = true
		}
	}

	switch {
	case len(affected) == 0 || len(served) > 0:
	case target.ID == "":
		warnings = append(warnings, fmt.Sprintf("service %s has no healthy instance on another node", service.Short()))
	default:
		warnings = append(warnings, fmt.Sprintf("service %s has no other healthy instance", service.Short()))
	}

	for _, role := range roles {
		if affected[role.Name] && !served[role.Name] {
			warnings = append(warnings, fmt.Sprintf(
				"service %s has no other healthy instance with the role %s: a drain doesn't move the role, so new calls for it will fail",
				service.Short(), role.Name))
		}
	}

	return warnings
}
