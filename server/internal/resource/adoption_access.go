package resource

import (
	"fmt"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/abbrev"
	"github.com/meshd/meshd/server/state"
)

// maxNamedSources is how many denied sources a warning names.
const maxNamedSources = 8

// accessWarnings says which callers an earlier stage lets back in. The web UI, Terraform and meshctl apply all show it.
func accessWarnings(s *state.Snapshot, change adoptionChange) []string {
	leaves := func(stage catalog.Stage) bool {
		return change.before.Stage.AtLeast(stage) && !change.after.Stage.AtLeast(stage)
	}
	redirected := len(change.before.Addresses) > 0

	var callers []string

	if leaves(catalog.StageClosed) {
		callers = append(callers, "clients outside the mesh")
	}
	if leaves(catalog.StageEnforced) && redirected {
		callers = append(callers, "callers without an intention")
	}
	if leaves(catalog.StageRouted) && redirected {
		callers = append(callers, "callers that an intention denies"+deniedSources(s, change.service))
	}

	if len(callers) == 0 {
		return nil
	}

	return []string{fmt.Sprintf("adoption %s leaves the %s stage, so these can connect directly again: %s",
		change.service.Short(), change.before.Stage, strings.Join(callers, "; "))}
}

// deniedSources returns a parenthesized list of the sources that a service's own intentions restrict, or "". It omits
// intentions with a wildcard destination, which the writer may not be allowed to read.
func deniedSources(s *state.Snapshot, service catalog.Name) string {
	var sources []string

	for key, intention := range state.Intentions.Covered(s, service) {
		if enforced, ok := intention.Value.Enforced(); ok && enforced.Action != intentions.Allow {
			sources = append(sources, key.SourceString())
		}
	}

	if len(sources) == 0 {
		return ""
	}

	slices.Sort(sources)

	return " (" + abbrev.List(sources, maxNamedSources) + ")"
}
