package cluster

import (
	"flag"
	"os"
	"os/exec"
	"path/filepath"
	"sync"
	"syscall"
	"testing"

	builds "github.com/meshd/meshd/tests/programs"
)

// releaseEnv tells a child process of EachRelease which release it tests.
const releaseEnv = "MESHD_FAULT_RELEASE"

// ReleasePrograms returns the directory with the programs of a release. It needs [MainWithReleases].
func ReleasePrograms(release builds.Release) string { return filepath.Join(programs, release.Version) }

func installReleases(dir string) error {
	for _, release := range builds.Releases() {
		if err := release.Install(filepath.Join(dir, release.Version), builds.Meshd, builds.MeshProxy, builds.Meshctl); err != nil {
			return err
		}
	}
	return nil
}

// EachRelease calls test with the directory of each release's programs, all at the same time.
// A network namespace has room for one cluster, so each call runs in a child process with its
// own. It must be the only statement of a top-level test.
func EachRelease(t *testing.T, test func(dir string)) {
	t.Helper()
	if version := os.Getenv(releaseEnv); version != "" {
		test(ReleasePrograms(builds.Release{Version: version}))
		return
	}
	self, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	// The child removes its directory of programs when it exits, so it gets hard links.
	const enter = `cp -al "$0/." "$` + programsEnv + `" && mount -t tmpfs -o mode=0755 tmpfs /run/netns && ip link set lo up && exec "$@"`
	args := []string{"--net", "--mount", "sh", "-c", enter, programs, self, "-test.v", "-test.run=^" + t.Name() + "$"}
	for _, name := range []string{"test.timeout", "test.artifacts", "test.outputdir"} {
		args = append(args, "-"+name+"="+flag.Lookup(name).Value.String())
	}
	var children sync.WaitGroup
	for _, release := range builds.Releases() {
		children.Go(func() {
			t.Run(release.Version, func(t *testing.T) {
				child := exec.CommandContext(t.Context(), "unshare", args...)
				child.Env = append(os.Environ(), releaseEnv+"="+release.Version, programsEnv+"="+t.TempDir())
				child.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
				child.Stdout, child.Stderr = t.Output(), t.Output()
				if err := child.Run(); err != nil {
					t.Errorf("test with %s: %v", release.Version, err)
				}
			})
		})
	}
	children.Wait()
}
