//go:build integration

package remedies_test

import (
	"crypto/rand"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/consulcmd"
	"github.com/meshd/meshd/tests/testutil/machines"
	"github.com/meshd/meshd/tests/testutil/nomadrig"
	"github.com/meshd/meshd/tests/testutil/programs"
)

// TestPlatformScenarios runs the scenarios that need Consul, Nomad or Docker. Each has its own network, /run and /var/lib, so these
// programs use their default addresses. testdata/platforms/rig.sh starts them.
func TestPlatformScenarios(t *testing.T) {
	t.Parallel()
	const enter = `for dir in /run /var/lib /etc/docker; do [ ! -d $dir ] || mount -t tmpfs -o mode=0755 tmpfs $dir; done
		ip link set lo up; echo "$0" >/run/cgroup-parent; exec tini -- "$@"`
	bin, tools := install(t), t.TempDir()
	check.NoError(t, programs.Install(filepath.Join(tools, "shim"), programs.ConsulShim, "cmd/consul-cni"))
	check.NoError(t, os.Symlink(check.Must(filepath.Abs("testdata/platforms/rig.sh")), filepath.Join(tools, "rig")))
	check.NoError(t, os.Symlink(consulcmd.Require(t, consulcmd.Packaged).Path, filepath.Join(tools, "consul")))
	check.NoError(t, os.Symlink(check.Must(nomadrig.Program("nomad")), filepath.Join(tools, "nomad")))
	for _, file := range check.Must(filepath.Glob("testdata/platforms/*.txtar")) {
		t.Run(strings.TrimSuffix(filepath.Base(file), ".txtar"), func(t *testing.T) {
			t.Parallel()
			cgroup := "meshd-remedies-" + rand.Text()
			t.Cleanup(func() { machines.RemoveCgroups(t, cgroup) })
			cmd := exec.Command("unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "sh", "-ec", enter, cgroup,
				check.Must(os.Executable()), "-test.run=^TestRootScenarios$", "-isolated="+file, "-bin="+bin,
				fmt.Sprint("-patience=", *patience), fmt.Sprint("-keep-going=", *keepGoing))
			cmd.Env = append(os.Environ(), "PATH="+tools+":"+os.Getenv("PATH")+":/usr/sbin:/sbin")
			if output, err := cmd.CombinedOutput(); err != nil {
				t.Errorf("%v\n%s", err, output)
			}
		})
	}
}
