//go:build integration

package upgrade_test

import (
	"syscall"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
)

// ownPIDNamespace runs a program as a container runtime would. The wrapper ignores SIGTERM.
func ownPIDNamespace() []string {
	return []string{"unshare", "--pid", "--fork", "--kill-child", "--mount-proc"}
}

func (h *sessionHost) restartAgentUnder(wrapper []string) {
	h.t.Helper()

	h.Agent.Stop()
	h.Agent.Wrapper = wrapper
	h.Agent.Start()
	h.mesh.MeshctlWait("intention", "allow", "other", "db", "--replace")
}

func TestProcessThatDrainsWhileAConfinedAgentIsDownIsForgotten(t *testing.T) {
	t.Parallel()

	for name, wrapper := range map[string][]string{
		"own PID namespace": ownPIDNamespace(),
		"no ptrace":         {"setpriv", "--bounding-set", "-sys_ptrace"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			h := newSessionHost(t, meshtest.HostConfig{})
			first, _ := h.strandSession()
			second, _ := h.strandSession()
			h.restartAgentUnder(wrapper)

			h.Agent.Kill()
			check.NoError(t, first.Close())
			h.Proxy.AwaitLog("drained")
			h.Agent.Start()

			h.mesh.MeshctlWait("intention", "allow", "another", "db")
			check.NoError(t, echo(second))
			h.requireEnforced(second, check.Timeout)
		})
	}
}

// The active process must not rule out a hung process, even one of a release that only its successor can see.
func TestHungProcessStillCountsAfterAConfinedAgentRestarts(t *testing.T) {
	t.Parallel()

	forEachProxy(t, func(h *sessionHost) {
		session, pid := h.strandSessionInSuccessor()
		h.Proxy.Upgrade(meshtest.Checkout())
		h.Proxy.Upgrade(meshtest.Checkout())
		h.restartAgentUnder(ownPIDNamespace())

		h.Agent.Kill()
		check.NoError(h.t, syscall.Kill(pid, syscall.SIGSTOP))
		h.Agent.Start()
		h.requireUnconfirmed()

		check.NoError(h.t, syscall.Kill(pid, syscall.SIGCONT))
		h.requireEnforced(session, check.Timeout)
	})
}
