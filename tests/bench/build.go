package main

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

	"github.com/meshd/meshd/tests/testutil/programs"
)

// build is a version of meshd's programs.
type build struct {
	// source is the path of a mesh-proxy, or a commit to build.
	source string
	// proxy is the path of mesh-proxy, once it is installed.
	proxy string
}

// meshd returns where the same build's meshd is expected.
func (b build) meshd() string { return filepath.Join(filepath.Dir(b.proxy), "meshd") }

// install finds the programs, or builds them into dir.
func (b *build) install(ctx context.Context, dir string, packages []string) (err error) {
	if info, missing := os.Stat(b.source); missing == nil && info.Mode().IsRegular() {
		b.proxy, err = filepath.Abs(b.source)
		return err
	}
	release, err := findRelease(ctx, b.source)
	if err != nil {
		return fmt.Errorf("%s is neither a file (run make build FULL=1) nor a commit: %w", b.source, err)
	}
	b.proxy = filepath.Join(dir, meshName)
	return release.Install(dir, packages...)
}

// install provides the programs that the chosen rows need.
func (o *options) install(ctx context.Context, dir string) error {
	packages := []string{programs.MeshProxy}
	if o.measures(func(r row) bool { return r.section == captureSection }) {
		packages = append(packages, programs.Meshd, programs.Meshctl)
	}
	if o.has(idleHostRow) {
		packages = append(packages, programs.Meshd)
		o.benchServer = filepath.Join(dir, "server")
		if err := programs.Install(dir, "tests/bench/server"); err != nil {
			return err
		}
	}

	for name, b := range o.builds() {
		if name != meshName && !o.takes(name) {
			continue
		}
		if err := b.install(ctx, filepath.Join(dir, name), packages); err != nil {
			return err
		}
	}
	return nil
}

// builds returns the builds by contender. The control runs mesh-proxy's.
func (o *options) builds() map[string]*build {
	return map[string]*build{meshName: &o.mesh, baseName: &o.base}
}

// findRelease resolves a revision. Builds are cached by commit, so a name that can move, such as HEAD, must not be used for them.
func findRelease(ctx context.Context, revision string) (programs.Release, error) {
	root, err := programs.Root()
	if err != nil {
		return programs.Release{}, err
	}
	out, err := exec.CommandContext(ctx, "git", "-C", root, "rev-parse", "--verify", "--quiet", "--end-of-options", revision+"^{commit}").Output()
	if err != nil {
		return programs.Release{}, fmt.Errorf("find the commit %s (in a shallow clone, run git fetch --unshallow): %w", revision, err)
	}
	commit := strings.TrimSpace(string(out))
	if latest := programs.Latest(); latest.Commit == commit {
		return latest, nil // the upgrade tests share this build, and check its version
	}
	return programs.Release{Version: commit, Commit: commit}, nil
}
