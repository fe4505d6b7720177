//go:build integration

// Package ansible_test runs the collection meshd.mesh with real Ansible, over real SSH, on
// Debians with their own systemd.
package ansible_test

import (
	"crypto/sha256"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	"github.com/meshd/meshd/tests/testutil/machines"
)

func TestMain(m *testing.M) {
	err := machines.Isolate()
	if err == nil {
		packages, err = os.MkdirTemp("", "meshd-packages")
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "tests/deploy/ansible:", err)
		os.Exit(1) //nolint:forbidigo // TestMain is the main of a test
	}
	status := m.Run()
	_ = os.RemoveAll(packages)
	os.Exit(status) //nolint:forbidigo // likewise
}

// packages is the folder of what build has built.
var packages string

// distribution is the folder of the distribution's Ansible.
const distribution = "/usr/bin"

// current is the folder of a newer Ansible. The Makefile installs it.
func current(t *testing.T) string {
	t.Helper()
	dir := filepath.Join(os.Getenv("ANSIBLE"), "bin")
	if _, err := os.Stat(filepath.Join(dir, "ansible-playbook")); err != nil {
		t.Fatalf("no current Ansible: %v; run make test-ansible", err)
	}
	return dir
}

// build makes the package of a version for this machine, once for all tests.
func build(t *testing.T, version string) string {
	t.Helper()
	out := filepath.Join(packages, version)
	if _, err := os.Stat(out); err != nil {
		cmd := exec.CommandContext(t.Context(), "cmd/packaging/build.sh", version, out)
		cmd.Dir = "../../.."
		cmd.Env = append(os.Environ(), "ARCHS="+runtime.GOARCH, "ONLY=deb", "COMPRESSION=gzip:1", "SOURCE_DATE_EPOCH=1700000000")
		if said, err := cmd.CombinedOutput(); err != nil {
			t.Fatalf("build %s: %v\n%s", version, err, said)
		}
	}
	found, err := filepath.Glob(filepath.Join(out, "*.deb"))
	if err != nil || len(found) != 1 {
		t.Fatalf("packages of %s: %v, %v", version, found, err)
	}
	return found[0]
}

// buildCollection makes the tarball of the collection, without Ansible.
func buildCollection(t *testing.T, version string) string {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), "../../../ansible/build.py", version, t.TempDir())
	out, err := cmd.CombinedOutput()
	if err != nil {
		t.Fatalf("build the collection: %v\n%s", err, out)
	}
	return strings.TrimSpace(string(out))
}

// TestCollection: the same files give the same tarball, under a version that Galaxy takes.
func TestCollection(t *testing.T) {
	t.Parallel()
	var sums []string
	for range 2 {
		file, err := os.Open(buildCollection(t, "v1.2.0"))
		if err != nil {
			t.Fatal(err)
		}
		sum := sha256.New()
		if _, err := io.Copy(sum, file); err != nil {
			t.Fatal(err)
		}
		_ = file.Close()
		sums = append(sums, fmt.Sprintf("%x", sum.Sum(nil)))
	}
	if sums[0] != sums[1] {
		t.Errorf("two builds differ: %v", sums)
	}
	for version, want := range map[string]string{
		"v1.2.0": "1.2.0", "1.2.0-rc.1": "1.2.0-rc.1",
		"v1.2.0-dev.20270103022927-g4d1bf780": "1.2.0-dev.20270103022927-g4d1bf780",
	} {
		if got := filepath.Base(buildCollection(t, version)); got != "meshd-mesh-"+want+".tar.gz" {
			t.Errorf("%s makes %s, want the version %s", version, got, want)
		}
	}
	if out, err := exec.CommandContext(t.Context(), "../../../ansible/build.py", "1.2", t.TempDir()).CombinedOutput(); err == nil {
		t.Errorf("1.2 is no version for Galaxy, and was taken: %s", out)
	}
}
