package registry

import (
	"strings"

	"github.com/meshd/meshd/catalog/manifest"
)

// excuseEmptyLimits returns the version of a file to act on. If an earlier agent accepted the same content despite its empty limits,
// they are only warnings, so that an upgrade doesn't make the host's checks fail.
func excuseEmptyLimits(name string, running, newest version) version {
	if newest.err == nil || !newest.equal(running) {
		return newest
	}

	err := manifest.CheckDefinitionLimits(name, newest.data)
	if err == nil {
		return newest
	}

	running.warnings = strings.Split(err.Error(), "\n")

	return running
}
