//go:build integration

package upgrade_test

import (
	"fmt"
	"net/http"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
	"github.com/meshd/meshd/tests/testutil/ports"
	"github.com/meshd/meshd/tests/testutil/programs"
)

// TestOnlyOperatorsRaiseFeatureLevel checks that an upgrade can be rolled back until an operator uses
// a new feature.
func TestOnlyOperatorsRaiseFeatureLevel(t *testing.T) {
	t.Parallel()

	latest := programs.Latest()
	m := meshtest.Start(t, meshtest.Config{ServerReleases: []programs.Release{latest}})
	web := m.Join("vm-a", meshtest.HostConfig{Agent: latest, Proxy: latest})
	url := web.DefineCaller("web", "api")
	caller := web.Client(&http.Transport{DisableKeepAlives: true})
	m.Meshctl("intention", "allow", "web", "api")
	checkLevel(t, m, "before the upgrade", 1)

	// Upgrade everything, because a single older member would hold the level down.
	m.Servers[0].Upgrade(meshtest.Checkout())
	m.AwaitCluster()
	web.Agent.Upgrade(meshtest.Checkout())
	web.Proxy.Upgrade(meshtest.Checkout())
	checkLevel(t, m, "after the upgrade", catalog.MinFeatureLevel)

	api := m.Join("vm-b", meshtest.HostConfig{})
	api.RunService("api", meshtest.Respond("hello"))
	meshtest.AwaitResponse(t, caller, url, hello)
	checkLevel(t, m, "after a host joined and served calls", catalog.MinFeatureLevel)

	api.DefineService("worker", fmt.Sprintf("port = %d\nprotocol = \"tcp\"", ports.Free(t)))
	m.AwaitOutput("critical", "instances")
	api.RunService("worker", meshtest.Respond("hello"))
	m.AwaitOutput("worker default:http 1 1", "services")
	checkLevel(t, m, "after an instance failed, recovered and changed its protocol", catalog.MinFeatureLevel)

	api.Agent.Kill()
	api.Agent.Start()
	api.DefineService("broken", "no_such_setting = true")
	m.AwaitOutput("no_such_setting", "nodes", "-o", "json")
	checkLevel(t, m, "after an agent crashed and reported a problem", catalog.MinFeatureLevel)

	for _, process := range []*meshtest.Process{web.Proxy, api.Proxy, web.Agent, api.Agent, m.Servers[0].Process} {
		process.Upgrade(latest)
	}
	m.AwaitCluster()
	api.RunService("api", meshtest.Respond("downgraded"))
	meshtest.AwaitResponse(t, caller, url, "200 [] downgraded")

	// The latest release reports the level that is stored, which the upgrade has raised to the minimum.
	checkLevel(t, m, "after the downgrade", catalog.MinFeatureLevel)

	m.Servers[0].Upgrade(meshtest.Checkout())
	m.AwaitCluster()
	m.Apply(`namespace "shop" { quota = { services = 50 } }`)
	m.Meshctl("alerts", "silence", "--node", "vm-a", "--for", "1h")
	checkLevel(t, m, "after an operator used features of the latest release", catalog.MinFeatureLevel)
}

func checkLevel(t *testing.T, m *meshtest.Mesh, when string, want int) {
	t.Helper()

	got := statusOf(t, m.Servers[0]).FeatureLevel
	if got != want {
		t.Fatalf("%s, the feature level is %d, want %d", when, got, want)
	}
}

// statusOf waits until the server has a leader, and returns its status.
func statusOf(t *testing.T, server *meshtest.Server) (status client.Status) {
	t.Helper()
	check.Retry(t, "the server reports its status", func() (err error) {
		status, err = server.API.Status(t.Context())
		return err
	})
	return status
}
