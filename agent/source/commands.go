package source

import (
	"slices"

	"github.com/meshd/meshd/catalog"
)

// RunsCommands reports whether a definition has a command check.
func RunsCommands(d catalog.Definition) bool {
	return slices.ContainsFunc(d.Checks, func(c catalog.Check) bool { return len(c.Command) > 0 })
}

// forbiddenCommand returns why a service may not have its command checks, or "". Labels and APIs have no way to
// express one, so this guards against a bug in a source and against commands in a source's saved state.
func (c *candidate) forbiddenCommand() string {
	if c.Lasting || !RunsCommands(c.Definition) {
		return ""
	}
	return "command checks are allowed only in service files that are owned by root"
}
