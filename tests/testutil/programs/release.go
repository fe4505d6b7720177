package programs

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"testing"
)

// fewReleasesEnv names the variable that, when it is 1, limits tests to the first and the latest release.
// make ci sets it, because each release takes minutes to build.
const fewReleasesEnv = "FEW_RELEASES"

// Release is a published version of meshd.
type Release struct {
	// Version is what the release's programs report, such as "v0.1.0".
	Version string
	Commit  string
}

// Releases returns every release, oldest first.
func Releases() []Release {
	return []Release{
		{Version: "v0.1.0", Commit: "bcc48266d0127341c84110492900e6cf45bfc885"},
		{Version: "v0.2.0", Commit: "67555692d7475e1f46c5700f75f81e6c4feb5fa0"},
		{Version: "v0.3.0", Commit: "a6db0d5e7d420963a436d1c3197d93cde513059f"},
		{Version: "v0.4.0", Commit: "d1824e2bd78ac317b817eaa1dca94a3094020902"},
		{Version: "v0.5.0", Commit: "4e90f349016b2eade8436b146e56ba3028313726"},
		{Version: "v0.6.0", Commit: "41094b06bc0fd13e73862e98d656605f1120b2e4"},
		{Version: "v0.7.0", Commit: "8582e1b5d0d9cd3a2862d6c57aaf982b6a7c2d97"},
	}
}

// SelectedReleases returns the releases that this run may build, oldest first.
// The upgrade and version-skew tests start from each.
func SelectedReleases() []Release {
	return slices.DeleteFunc(Releases(), func(r Release) bool { return !r.Selected() })
}

// Selected reports whether this run may build the release. FEW_RELEASES=1 excludes those between the first and the latest.
func (r Release) Selected() bool {
	all := Releases()
	intermediate := all[1 : len(all)-1]

	return os.Getenv(fewReleasesEnv) != "1" || !slices.Contains(intermediate, r)
}

// Latest returns the newest release.
func Latest() Release {
	all := Releases()
	return all[len(all)-1]
}

// MustRelease returns the release with a version, such as "v0.3.0", and panics if there is none.
// Use it instead of [Latest] when a test depends on what that release lacks.
func MustRelease(version string) Release {
	for _, release := range Releases() {
		if release.Version == version {
			return release
		}
	}
	panic("programs: unknown release " + version)
}

// ReleaseOrSkip is like [MustRelease], but skips the test if the release isn't [Release.Selected].
// Call it before the test starts any work.
func ReleaseOrSkip(tb testing.TB, version string) Release {
	tb.Helper()

	release := MustRelease(version)
	if !release.Selected() {
		tb.Skipf("needs release %s, which %s=1 excludes: it runs nightly, and with FULL=1", version, fewReleasesEnv)
	}

	return release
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
	if !r.Selected() {
		return fmt.Errorf("cannot build %s, because %s=1 excludes it: use programs.ReleaseOrSkip", r.Version, fewReleasesEnv)
	}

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
