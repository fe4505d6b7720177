//go:build integration

package packages_test

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
)

func packageVersion(t *testing.T, format, version string) string {
	t.Helper()
	return strings.TrimSpace(output(t, "../../../cmd/packaging/package-version.sh", format, version))
}

// emptyPackage builds a package with meshd's metadata and no files, and returns its path.
func emptyPackage(t *testing.T, format, version string) string {
	t.Helper()

	metadata, _, _ := strings.Cut(string(check.Must(os.ReadFile("../../../cmd/packaging/nfpm.yaml"))), "\nmtime:")
	values := strings.NewReplacer("${ARCH}", "amd64", "${PACKAGE_VERSION}", packageVersion(t, format, version))

	dir := t.TempDir()
	config := filepath.Join(dir, "nfpm.yaml")
	check.NoError(t, os.WriteFile(config, []byte(values.Replace(metadata)), 0o600))
	output(t, os.Getenv("NFPM"), "package", "--config", config, "--packager", format, "--target", dir)

	return one(t, dir, "*."+format)
}

// TestUpgradeOrder has dpkg and rpm compare the versions of real packages.
func TestUpgradeOrder(t *testing.T) {
	previousDeb, previousRPM := "0", "0"
	for _, version := range []string{
		"0.0.0-git20270102120000", // 0.5.0, from a clone without tags
		"v0.5.0",
		"0.5.0+12.gabcdef0", // a later commit, as 0.5.0's scripts named it
		"v0.6.0-dev",
		"v0.6.0-dev.20270103022927-gffffffff",
		"v0.6.0-dev.20270103022927-gffffffff-dirty",
		"v0.6.0-dev.20270103022928-g00000000",
		"v0.6.0-rc.1",
		"v0.6.0-rc.1.dev.20270104000000-g00000000",
		"v0.6.0-rc.2",
		"v0.6.0",
		"v0.6.1-dev.20270105000000-g00000000-dirty", // 0.6.0 with a local patch
		"v0.6.1",
		"v0.7.0-dev.20270105000000-g00000000",
	} {
		debVersion := strings.TrimSpace(output(t, "dpkg-deb", "--field", emptyPackage(t, "deb", version), "Version"))
		output(t, "dpkg", "--compare-versions", previousDeb, "lt", debVersion)

		rpmVersion := output(t, "rpm", "--dbpath", t.TempDir(), "-qp", "--qf", "%{EVR}", emptyPackage(t, "rpm", version))
		compare := fmt.Sprintf("%%{lua:print(rpm.vercmp(%q, %q))}", previousRPM, rpmVersion)
		if strings.TrimSpace(output(t, "rpm", "--eval", compare)) != "-1" {
			t.Errorf("rpm doesn't sort %s before %s", previousRPM, rpmVersion)
		}

		previousDeb, previousRPM = debVersion, rpmVersion
	}
}

// TestConvertedVersions checks the formats that can't use a semantic prerelease. It doesn't run apk or Terraform.
func TestConvertedVersions(t *testing.T) {
	const build = ".20270103022927-gd05605fd"

	for _, row := range []struct{ version, apk, terraform string }{
		{"v0.6.0-dev", "0.6.0_pre", "0.5.1+0.6.0-dev"},
		{"v0.6.0-dev" + build, "0.6.0_pre20270103022927", "0.5.20270103022927+0.6.0-dev-gd05605fd"},
		{"v0.6.0-rc.1", "0.6.0_rc1", "0.6.0-rc.1"},
		{"v0.6.0-rc.1.dev" + build, "0.6.0_rc1_git20270103022927", "0.5.20270103022927+0.6.0-rc.1.dev-gd05605fd"},
		{"v0.6.0", "0.6.0", "0.6.0"},
		{"v0.6.1-dev" + build, "0.6.1_pre20270103022927", "0.6.0+0.6.1-dev" + build},
		{"v1.0.0-dev" + build, "1.0.0_pre20270103022927", "0.20270103022927.0+1.0.0-dev-gd05605fd"},
	} {
		if got := filepath.Base(emptyPackage(t, "apk", row.version)); got != "meshd_"+row.apk+"-r1_x86_64.apk" {
			t.Errorf("%s: got %s, want version %s", row.version, got, row.apk)
		}
		if got := packageVersion(t, "terraform", row.version); got != row.terraform {
			t.Errorf("%s: the provider has version %s, want %s", row.version, got, row.terraform)
		}
	}
}
