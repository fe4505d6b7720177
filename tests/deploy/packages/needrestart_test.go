//go:build integration

package packages_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
)

const (
	overrideSource = "../../../cmd/meshd/systemd/meshd.needrestart"
	overrideFile   = "/etc/needrestart/conf.d/meshd.conf"
)

// hasOverride checks that a machine has the needrestart override.
func hasOverride(t *testing.T, d *machines.Debian) {
	t.Helper()

	want := strings.TrimSpace(string(check.Must(os.ReadFile(overrideSource))))
	if got := d.Must("cat " + overrideFile); got != want {
		t.Errorf("on %s, %s contains:\n%s", d.Name, overrideFile, got)
	}
}

func TestAnsibleHasSameOverride(t *testing.T) {
	output(t, "cmp", overrideSource, "../../../ansible/roles/install/files/meshd.conf")
}

// needrestart installs Debian's needrestart after meshd, and lets it restart services without asking, as Ubuntu does.
func needrestart(t *testing.T, deb *patchableDeb) {
	t.Helper()

	packages := check.Must(filepath.Glob("../../../bin/tools/needrestart/*.deb"))
	if len(packages) == 0 {
		t.Fatal("needrestart is missing: run tests/testutil/setup/tools.sh fleet")
	}

	d := singleHost(t, deb)
	session := openEcho(t, d)
	deb.install(t, d, deb.version(0, 1))

	d.Share(t, packages...)
	d.Must("DEBIAN_FRONTEND=noninteractive dpkg --install /mnt/*.deb")

	const (
		restartOutdated = "needrestart -l -r a"
		invocation      = "systemctl show --value --property InvocationID "
	)
	before := map[string]string{}
	for _, unit := range []string{"mesh-proxy", "meshd-server"} {
		before[unit] = d.Must(invocation + unit)
	}

	report := d.Must(restartOutdated)
	_, deferred, _ := strings.Cut(report, "being deferred")
	for unit, id := range before {
		if d.Must(invocation+unit) != id || !strings.Contains(deferred, unit) {
			t.Fatalf("needrestart did not defer the restart of %s:\n%s", unit, report)
		}
	}
	check.NoError(t, echo(session))

	// The control: without the override, both units restart.
	d.Must("mv " + overrideFile + " /tmp/override")
	report = d.Must(restartOutdated)
	for unit, id := range before {
		if d.Must(invocation+unit) == id {
			t.Errorf("without the override, needrestart did not restart %s:\n%s", unit, report)
		}
	}
	if echo(session) == nil {
		t.Error("without the override, the session survived")
	}

	d.Must("mv /tmp/override " + overrideFile)
	d.Must("dpkg --remove meshd && test ! -e " + overrideFile)
}
