//go:build integration

// Package upgrade_test runs the checkout in one mesh with released programs. It needs root and the git history.
package upgrade_test

import (
	"net/http"
	"os/exec"
	"strings"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
	"github.com/meshd/meshd/tests/testutil/programs"
)

const hello = "200 [] hello"

func TestMain(m *testing.M) { meshtest.Main(m) }

// TestHalfUpgradedMesh checks that a mesh in the middle of an upgrade survives a partition and the
// loss of a server, and that the upgrade can then be finished.
func TestHalfUpgradedMesh(t *testing.T) {
	t.Parallel()

	latest := programs.Latest()
	m := meshtest.Start(t, meshtest.Config{Namespaces: true, Servers: 3, ServerReleases: []programs.Release{latest}})
	web := m.Join("vm-a", meshtest.HostConfig{Agent: latest})
	api := m.Join("vm-b", meshtest.HostConfig{Proxy: latest})
	awaitVersions(t, m, latest.Version, web, api)

	// Intentions are idempotent, so it is safe to repeat a write that an election interrupts.
	setIntention := func(action string) { m.AwaitOutput("web → api", "intention", action, "web", "api", "--replace") }

	api.RunService("api", meshtest.Respond("hello"))
	url := web.DefineCaller("web", "api")
	client := web.Client(&http.Transport{DisableKeepAlives: true})
	setIntention("allow")
	meshtest.AwaitResponse(t, client, url, hello)

	// The caller loses the servers, and its proxy recovers from a crash without them.
	m.Partition(web.Machine, m.Servers[0].Machine, m.Servers[1].Machine, m.Servers[2].Machine)
	m.AwaitOutput("stale", "nodes")
	web.Proxy.Kill()
	web.Proxy.Start()
	meshtest.AwaitResponse(t, client, url, hello)
	m.Heal()

	// The remaining quorum has one server of each version.
	m.Servers[2].Kill()
	m.AwaitCluster()
	setIntention("deny")
	check.Eventually(t, "the call is denied", func() bool {
		return strings.HasPrefix(meshtest.Get(client, url), "403 [denied]")
	})
	m.Servers[2].Start()
	m.AwaitCluster()

	m.Servers[0].Upgrade(meshtest.Checkout())
	m.AwaitCluster()
	web.Agent.Upgrade(meshtest.Checkout())
	api.Proxy.Upgrade(meshtest.Checkout())
	printed := check.Must(exec.CommandContext(t.Context(), meshtest.Program(t, programs.Meshctl), "--version").Output())
	awaitVersions(t, m, strings.Fields(string(printed))[1], web, api)

	setIntention("allow")
	meshtest.AwaitResponse(t, client, url, hello)
	checkLevel(t, m, "after the upgrade", catalog.MinFeatureLevel)
}

// awaitVersions waits until the first server, one host's agent and another host's proxy all report a version.
func awaitVersions(t *testing.T, m *meshtest.Mesh, want string, agentHost, proxyHost *meshtest.Host) {
	t.Helper()

	got := statusOf(t, m.Servers[0]).Version
	if got != want {
		t.Errorf("the server has version %s, want %s", got, want)
	}
	m.AwaitOutput(want, "get", "node", agentHost.Machine.Name, "-o", "json")
	m.AwaitOutput(want, "proxy", "status", "--local", "--agent-socket", proxyHost.Machine.Path("agent.sock"), "-o", "json")
}
