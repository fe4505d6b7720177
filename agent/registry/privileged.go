package registry

import (
	"bytes"
	"errors"
	"fmt"
	"slices"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/internal/system"
)

// checkPrivileged returns an error if a version uses the agent's privileges, to run commands, write files or check the
// node, and an unprivileged user could have written it.
func checkPrivileged(path string, v version) error {
	var what string
	switch {
	case slices.ContainsFunc(v.definitions, func(d catalog.Definition) bool { return d.Certificate != nil }):
		what = "certificate: only root can configure certificate files and reload commands"
	case len(v.nodeChecks) > 0 && system.Linux:
		// A node check can take every instance out of service, and can reach protected ports.
		what = "node_check: only root can configure node checks"
	case !slices.ContainsFunc(v.definitions, source.RunsCommands) && !source.RunsCommands(catalog.Definition{Checks: v.nodeChecks}):
		return nil
	case !system.Linux:
		return fmt.Errorf("%w: remove it", system.NeedsLinux("a command check"))
	default:
		what = "check: only root can configure command checks"
	}
	if err := statedir.Protected(path); err != nil {
		return fmt.Errorf("%s, but %w: run chown root and chmod go-w on it", what, err)
	}
	// The content was read before the path was checked, so it might have come from another user's file.
	if now, err := manifest.ReadFile(path); err != nil || !bytes.Equal(now, v.data) {
		return errors.New("the file changed while it was being read")
	}
	return nil
}
