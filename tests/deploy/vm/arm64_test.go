//go:build integration

package vm_test

import (
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
	"github.com/meshd/meshd/tests/testutil/programs"
)

// TestARM64 runs a whole mesh of arm64 programs under QEMU's user-mode emulation.
func TestARM64(t *testing.T) {
	binaries, launchers := buildARM64(t), t.TempDir()
	for _, name := range []string{"meshd", "mesh-proxy", "meshctl"} {
		script := fmt.Sprintf("#!/bin/sh\nexec qemu-aarch64-static %q \"$@\"\n", filepath.Join(binaries, name))
		check.NoError(t, check.WriteProgram(filepath.Join(launchers, name), []byte(script)))
	}

	mesh := meshtest.Start(t, meshtest.Config{Namespaces: true, Programs: launchers})
	web := mesh.Join("vm-a", meshtest.HostConfig{})
	api := mesh.Join("vm-b", meshtest.HostConfig{})

	api.RunService("api", meshtest.Respond("hello"))
	url := web.DefineCaller("web", "api")
	client := web.Client(&http.Transport{DisableKeepAlives: true})

	mesh.MeshctlWait("intention", "allow", "web", "api")
	meshtest.AwaitResponse(t, client, url, "200 [] hello")

	mesh.MeshctlWait("intention", "deny", "web", "api", "--replace")
	if got := meshtest.Get(client, url); !strings.HasPrefix(got, "403 [") {
		t.Errorf("the denied call returned %q, want status 403", got)
	}
}

// buildARM64 returns a directory with the arm64 programs. It builds them, unless ARM64_PROGRAMS names one.
func buildARM64(t *testing.T) string {
	t.Helper()

	if dir := os.Getenv("ARM64_PROGRAMS"); dir != "" {
		return dir
	}

	dir := t.TempDir()
	build := exec.CommandContext(t.Context(), "go", "build", "-ldflags", "-s -w", "-o", dir,
		"./"+programs.Meshd, "./"+programs.MeshProxy, "./"+programs.Meshctl)
	build.Dir = check.Must(programs.Root())
	build.Env = append(os.Environ(), "GOARCH=arm64", "CGO_ENABLED=0")

	if output, err := build.CombinedOutput(); err != nil {
		t.Fatalf("build for arm64: %v\n%s", err, output)
	}

	return dir
}
