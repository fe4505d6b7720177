package arch_test

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
)

// TestInstallHidesNoOtherProgram checks the names of the programs that `make build`, `go install` and the packages put on a user's PATH.
func TestInstallHidesNoOtherProgram(t *testing.T) {
	t.Parallel()

	// Nomad and Terraform dictate these names, and find the plugins in their own directories.
	plugins := map[string]bool{"consul-cni": true, "terraform-provider-mesh": true}

	for _, main := range check.Must(filepath.Glob("../../../cmd/*/main.go")) {
		name := filepath.Base(filepath.Dir(main))
		if !strings.HasPrefix(name, "mesh") && !plugins[name] {
			t.Errorf("cmd/%s could hide another project's program: start its name with mesh", name)
		}
	}

	manifest := check.Must(os.ReadFile("../../../cmd/packaging/nfpm.yaml"))
	installed := regexp.MustCompile(`dst: \S*/s?bin/([^\s,]*)`).FindAllStringSubmatch(string(manifest), -1)
	if len(installed) == 0 {
		t.Fatal("found no programs in nfpm.yaml")
	}

	for _, match := range installed {
		if name := match[1]; !strings.HasPrefix(name, "mesh") {
			t.Errorf("the packages put %q on the PATH: install it under /usr/lib/meshd", name)
		}
	}
}

// TestUnitsSurviveAnOOMKill checks that systemd won't stop a whole unit because the kernel killed one of its processes.
func TestUnitsSurviveAnOOMKill(t *testing.T) {
	t.Parallel()

	units := check.Must(filepath.Glob("../../../cmd/*/systemd/*.service"))
	if len(units) == 0 {
		t.Fatal("found no units")
	}

	for _, unit := range units {
		if !strings.Contains(string(check.Must(os.ReadFile(unit))), "\nOOMPolicy=continue\n") {
			t.Errorf("%s does not set OOMPolicy=continue", filepath.Base(unit))
		}
	}
}
