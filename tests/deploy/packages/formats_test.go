//go:build integration

package packages_test

import (
	"bytes"
	"encoding/json"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
)

// rpm installs, upgrades and removes the package with its scripts. The machine is no
// Fedora, but rpm and systemd are the real ones.
func rpm(t *testing.T, first, second string) {
	t.Helper()
	d := machines.Boot(machines.NewNetwork(t, "").Host(t, "vm"))
	older, newer := one(t, first, "*.rpm"), one(t, second, "*.rpm")
	d.Share(t, older, newer)
	const command = "rpm --force-debian --nodeps " // rpm doesn't know what Debian's packages provide

	d.Must(command + "--install /mnt/" + filepath.Base(older))
	hasOverride(t, d)
	hasPrometheusFiles(t, d, installedObservability)
	if out := d.Must("systemctl is-enabled meshd-server meshd-agent mesh-proxy || true"); out != "disabled\ndisabled\ndisabled" {
		t.Errorf("the package enables services:\n%s", out)
	}
	d.Must(`cp /etc/meshd/examples/server.hcl /etc/meshd/ && echo '# mine' >>/etc/meshd/examples/server.hcl && echo '# mine' >>/etc/logrotate.d/mesh-proxy
systemctl enable --now meshd-server && meshctl token join --node vm --services web >/etc/meshd/join.token && systemctl enable --now mesh-proxy meshd-agent`)
	check.Within(t, check.Timeout, "the host has joined", func() string {
		out, err := d.Try("meshctl get nodes -o json | grep v1.0.0")
		if err != nil {
			return out
		}
		return ""
	})

	said := d.Must(command + "--upgrade /mnt/" + filepath.Base(newer))
	check.Within(t, check.Timeout, "agent and proxy run the new version", func() string {
		return d.Must("meshctl get nodes -o json | grep -q 1.1.0-rc.1 || echo not yet")
	})
	if !strings.Contains(said, "the servers one at a time") || !strings.Contains(d.Must("meshctl members"), "v1.0.0") {
		t.Errorf("a server is not to be restarted by its package, which says so:\n%s", said)
	}
	d.Must("grep -q mine /etc/meshd/examples/server.hcl && grep -q mine /etc/logrotate.d/mesh-proxy")
	if changed, _ := d.Try(command + "--verify meshd"); strings.Contains(changed, "missing") || strings.Contains(changed, "/usr/") {
		t.Errorf("rpm --verify finds changes:\n%s", changed)
	}

	d.Must(command + "--erase meshd && test ! -e /usr/bin/meshd && test -e /var/lib/meshd/server && test -e /etc/meshd/server.hcl")
	d.Must("test ! -e " + overrideFile)
	if out, err := d.Try("pgrep meshd || pgrep mesh-proxy"); err == nil {
		t.Errorf("after the removal these run: %s", out)
	}
}

// apk has the files of the tarball and the fields that Alpine needs. Its own program
// can't be had outside Alpine.
func apk(t *testing.T, dir string) {
	t.Helper()
	file := one(t, dir, "*.apk")
	info := output(t, "tar", "--extract", "--gzip", "--to-stdout", "--file", file, ".PKGINFO")
	for _, want := range []string{"pkgname = meshd", "pkgver = 1.0.0-r1", "arch = " + map[string]string{"amd64": "x86_64", "arm64": "aarch64"}[runtime.GOARCH], "license = Apache-2.0"} {
		if !slices.Contains(strings.Split(info, "\n"), want) {
			t.Errorf(".PKGINFO lacks %q:\n%s", want, info)
		}
	}
	// The scripts run in a root with nothing but BusyBox, as on Alpine.
	root := t.TempDir()
	output(t, "tar", "--extract", "--gzip", "--directory", root, "--file", file)
	script := `set -e
cd "$1" && mkdir -p bin dev var/lib && : >dev/null && cp "$(command -v busybox)" bin/ && for name in sh grep mkdir echo; do ln -s busybox bin/$name; done
printf 'root:x:0:0:::\n' >etc/passwd && printf 'root:x:0:\n' >etc/group
printf '#!/bin/sh\necho "$2:x:101:" >>/etc/group\n' >bin/addgroup
printf '#!/bin/sh\nfor name; do :; done; echo "$name:x:101:101:::" >>/etc/passwd\n' >bin/adduser
chmod +x bin/addgroup bin/adduser
for step in ".post-install 1.0.0-r1" ".post-upgrade 1.1.0-r1 1.0.0-r1" ".pre-deinstall 1.1.0-r1" ".post-deinstall 1.1.0-r1"; do
	PATH=/bin "$(command -v chroot)" . /bin/sh $step
done
cut -d: -f1 etc/passwd etc/group`
	if got := output(t, "sh", "-c", script, "sh", root); !strings.HasSuffix(got, "root\nmeshd\nmesh-proxy\nroot\nmeshd\nmesh\n") {
		t.Errorf("the scripts of the apk made these users and groups:\n%s", got)
	}
}

// tarball installs the tarball as the page says, and compares its programs with the
// lists of their components.
func tarball(t *testing.T, dir string) {
	t.Helper()
	output(t, "sh", "-c", `cd "$1" && sha256sum --check --strict --quiet SHA256SUMS && test "$(wc -l <SHA256SUMS)" = "$(ls | grep -vxc SHA256SUMS)"`, "sh", dir)
	d := machines.Boot(machines.NewNetwork(t, "").Host(t, "tarball"))
	d.Share(t, one(t, dir, "meshd_*.tar.gz"), one(t, dir, "SHA256SUMS"))
	typePage(t, d)
	d.Must("test -s /mnt/release/examples/server.hcl && systemctl restart meshd-server && meshctl members | grep v1.0.0")
	hasOverride(t, d)
	hasPrometheusFiles(t, d, "/mnt/release/observability")
	top := d.Path("share", "release")
	for _, program := range []string{"meshd", "mesh-proxy", "meshctl"} {
		if got := output(t, filepath.Join(top, program), "--version"); !strings.Contains(got, "v1.0.0") {
			t.Errorf("%s --version: %s", program, got)
		}
		var bom struct {
			BOMFormat string `json:"bomFormat"`
			Metadata  struct {
				Component struct{ Name, Version string }
			}
			Components []struct{ Name, Version, PURL string }
		}
		data, err := os.ReadFile(one(t, dir, program+"_*.cdx.json"))
		if err == nil {
			err = json.Unmarshal(data, &bom)
		}
		if err != nil || bom.BOMFormat != "CycloneDX" || bom.Metadata.Component.Version != "v1.0.0" {
			t.Fatalf("the components of %s: %v, %+v", program, err, bom.Metadata)
		}
		// What the program itself says that it is made of.
		var want, got []string
		for line := range strings.Lines(output(t, "go", "version", "-m", filepath.Join(top, program))) {
			if f := strings.Fields(line); len(f) > 2 && f[0] == "dep" {
				want = append(want, f[1]+" "+f[2])
			}
		}
		for _, c := range bom.Components {
			got = append(got, c.Name+" "+c.Version)
		}
		slices.Sort(want)
		slices.Sort(got)
		if diff := cmp.Diff(want, got); diff != "" || len(want) == 0 {
			t.Errorf("the components of %s, - program, + list:\n%s", program, diff)
		}
	}
}

const installedObservability = "/usr/share/meshd/observability"

// hasPrometheusFiles checks that a directory has the files that docs/observability/README.md uses.
func hasPrometheusFiles(t *testing.T, d *machines.Debian, dir string) {
	t.Helper()

	for _, name := range []string{"prometheus.yml", "alerts.yml", "dashboard.json"} {
		want := check.Must(os.ReadFile("../../../docs/observability/" + name))
		if d.Must("cat "+dir+"/"+name) != strings.TrimSpace(string(want)) {
			t.Errorf("%s/%s differs from the manual's file", dir, name)
		}
	}
}

// output returns the standard output of a command that succeeds.
func output(t *testing.T, name string, args ...string) string {
	t.Helper()
	var out, problem bytes.Buffer
	cmd := exec.CommandContext(t.Context(), name, args...)
	cmd.Stdout, cmd.Stderr = &out, &problem
	if err := cmd.Run(); err != nil {
		t.Fatalf("%s %s: %v\n%s%s", name, strings.Join(args, " "), err, &out, &problem)
	}
	return out.String()
}
