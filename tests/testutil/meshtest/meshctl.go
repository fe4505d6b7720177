package meshtest

import (
	"fmt"
	"slices"
	"strings"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
)

// Meshctl runs the checkout's meshctl as an admin on the first running server, and returns its
// standard output. The command must succeed.
func (m *Mesh) Meshctl(args ...string) string {
	m.t.Helper()

	result := m.runningServers()[0].Meshctl(args...)
	if result.Code != 0 {
		m.t.Fatalf("meshctl %q: exit code %d\n%s%s", args, result.Code, result.Stdout, result.Stderr)
	}
	return result.Stdout
}

// MeshctlWait runs a command with --wait, so it returns once the proxies enforce the change.
func (m *Mesh) MeshctlWait(args ...string) {
	m.t.Helper()
	m.Meshctl(slices.Concat(args, []string{"--wait", "--timeout", check.Timeout.String()})...)
}

// Apply applies an HCL manifest.
func (m *Mesh) Apply(manifest string) {
	m.t.Helper()
	m.Meshctl("apply", "-f", m.Servers[0].Machine.Write(manifest, 0o600, "manifest.hcl"))
}

// AwaitOutput repeats a meshctl command until it succeeds and its output contains want.
// Each run of white space in the output counts as one space.
func (m *Mesh) AwaitOutput(want string, args ...string) {
	m.t.Helper()
	check.Retry(m.t, fmt.Sprintf("meshctl %q prints %q", args, want), func() error {
		result := m.runningServers()[0].Meshctl(args...)
		output := strings.Join(strings.Fields(result.Stdout), " ")
		if result.Code != 0 || !strings.Contains(output, want) {
			return fmt.Errorf("exit code %d\n%s%s", result.Code, result.Stdout, result.Stderr)
		}
		return nil
	})
}

// Meshctl runs a meshctl command that talks to this host's agent, and returns its standard output.
// The command must succeed.
func (h *Host) Meshctl(args ...string) string {
	h.Machine.T.Helper()
	return h.Run(h.mesh.meshctl(), slices.Concat(args, []string{"--agent-socket", h.Machine.Path("agent.sock")})...)
}

// Meshctl runs the checkout's meshctl as an admin on this server. The command may fail.
func (s *Server) Meshctl(args ...string) machines.Result {
	s.Machine.T.Helper()
	return s.Machine.Run("env", append([]string{"MESH_ADDR=" + s.AdminAddress(), s.mesh.meshctl()}, args...)...)
}
