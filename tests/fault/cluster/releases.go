package cluster

import (
	"path/filepath"

	shared "github.com/meshd/meshd/tests/testutil/programs"
)

// ReleasePrograms returns the directory with the programs of a release. It needs [MainWithReleases].
func ReleasePrograms(release shared.Release) string { return filepath.Join(programs, release.Version) }

func installReleases(dir string) error {
	for _, release := range shared.SelectedReleases() {
		if err := release.Install(filepath.Join(dir, release.Version), shared.Meshd, shared.MeshProxy, shared.Meshctl); err != nil {
			return err
		}
	}
	return nil
}
