package cluster

import (
	"path/filepath"

	shared "github.com/meshd/meshd/tests/testutil/programs"
)

// ReleasePrograms returns the directory with the programs of the latest release. It needs [MainWithRelease].
func ReleasePrograms() string { return filepath.Join(programs, shared.Latest().Version) }

func installRelease(dir string) error {
	release := shared.Latest()
	return release.Install(filepath.Join(dir, release.Version), shared.Meshd, shared.MeshProxy, shared.Meshctl)
}
