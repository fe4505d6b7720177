package programs

import (
	"fmt"
	"os"
	"path/filepath"
)

// Release is a published version of meshd.
type Release struct {
	// Version is what the release's programs report, such as "v0.7.0".
	Version string
	Commit  string
}

// Latest returns the newest release. It is the only one that tests build, because a rolling upgrade starts from no other.
func Latest() Release {
	return Release{Version: "v0.7.0", Commit: "8582e1b5d0d9cd3a2862d6c57aaf982b6a7c2d97"}
}

// Extract writes the source of this release into dir, which must exist.
func (r Release) Extract(dir string) error {
	root, err := Root()
	if err != nil {
		return err
	}

	archive := filepath.Join(dir, "source.tar")
	if _, err := run(root, "git", "archive", "--output", archive, r.Commit); err != nil {
		return fmt.Errorf("read the source of %s (in a shallow clone, run git fetch --unshallow): %w", r.Version, err)
	}

	_, err = run(dir, "tar", "-xf", archive)

	return err
}

// Install is like the function [Install], for the programs of this release. The first call
// needs the commit, which a shallow clone lacks, and may download modules.
func (r Release) Install(dir string, packages ...string) error {
	root, err := Root()
	if err != nil {
		return err
	}

	// A commit never changes, but a benchmark must not get the unoptimized build of a test.
	key := "GOFLAGS=" + os.Getenv("GOFLAGS")

	return install(root, r.Commit, key, dir, packages, func(to, pkg string) error {
		source, err := os.MkdirTemp("", "meshd-release-")
		if err != nil {
			return fmt.Errorf("create a directory for the source of %s: %w", r.Version, err)
		}
		defer os.RemoveAll(source) //nolint:errcheck // only leaves temporary files
		if err := r.Extract(source); err != nil {
			return err
		}
		// Rename at the end, so that an interrupted build isn't taken for a finished one.
		if err := build(source, to+".part", pkg, r.Version); err != nil {
			return err
		}
		return os.Rename(to+".part", to)
	})
}
