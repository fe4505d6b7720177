package agent

import (
	"slices"

	"github.com/meshd/meshd/agent/check"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
)

// withRoles returns the services with the roles that their checks report in their metadata.
func withRoles(services *source.Snapshot, checks *check.Group) *source.Snapshot {
	out := services

	for i := range services.Definitions {
		if !slices.ContainsFunc(services.Definitions[i].Checks, isRoleCheck) {
			continue
		}

		if out == services {
			out = new(*services)
			out.Services, out.Definitions = slices.Clone(out.Services), slices.Clone(out.Definitions)
		}

		out.Definitions[i] = withRole(out.Definitions[i], checks)
		out.Services[i].Definition = out.Definitions[i]
	}

	return out
}

// withRole is like withRoles, for one definition.
func withRole(d catalog.Definition, checks *check.Group) catalog.Definition {
	if role := checks.Role(source.Key(d), d.Checks); role != "" {
		return d.WithRole(role)
	}

	return d
}

func isRoleCheck(c catalog.Check) bool { return c.Role != "" }
