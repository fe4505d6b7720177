//go:build unix

package consulcmd_test

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/consulcmd"
)

// versionStandIn writes a program named consul that only prints a line.
func versionStandIn(t *testing.T, line string) string {
	t.Helper()

	path := filepath.Join(t.TempDir(), "consul")
	check.NoError(t, check.WriteProgram(path, []byte("#!/bin/sh\necho "+line+"\n")))

	return path
}

func TestFindChecksVersion(t *testing.T) {
	for output, want := range map[string]string{
		"Consul v1.18.0":     "1.18 <nil>",
		"Consul v1.23.0-dev": "1.23 <nil>",
		"Consul v2.0.1":      "2.0 <nil>",
		"Consul 1.8.7":       "is Consul 1.8: set CONSUL to the path of 1.18 or later",
		"Nomad v1.19.0":      "parse the version",
	} {
		t.Setenv("CONSUL", versionStandIn(t, output))

		program, err := consulcmd.Find(consulcmd.Recent)
		if got := fmt.Sprint(program.Version, err); !strings.Contains(got, want) {
			t.Errorf("%s: got %q, want %q in it", output, got, want)
		}
	}
}

func TestFindIgnoresPath(t *testing.T) {
	t.Setenv("CONSUL", "")
	t.Setenv("PATH", filepath.Dir(versionStandIn(t, "Consul v1.18.0"))+":"+os.Getenv("PATH"))

	if program, err := consulcmd.Find(consulcmd.Recent); err == nil {
		t.Errorf("found %+v, want an error", program)
	}
}

func TestAgentArgs(t *testing.T) {
	const config = `acl { tokens { initial_management = "root" } } use_streaming_backend = false`

	for version, rest := range map[consulcmd.Version][]string{
		consulcmd.Packaged: {"-hcl", `acl { tokens { master = "root" } } `},
		consulcmd.Recent:   {"-hcl", "ports { grpc_tls = -1 }", "-hcl", config},
	} {
		want := append([]string{"agent", "-hcl", "disable_update_check = true"}, rest...)
		if diff := cmp.Diff(want, consulcmd.Program{Version: version}.AgentArgs("-hcl", config)); diff != "" {
			t.Errorf("Consul %s (-want +got):\n%s", version, diff)
		}
	}
}
