//go:build integration

package datacenters_test

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
	"github.com/meshd/meshd/tests/testutil/programs"
)

// datacenterManifest uses every datacenter setting.
const datacenterManifest = `
peer "dc2" {
  datacenter    = true
  listed_ranges = ["10.77.0.0/24"]
}
export "*" {
  to      = ["dc2"]
  list_to = ["dc2"]
}
intention "dc2:*" "api" { action = "allow" }
intention "dc2:batch" "api" { action = "deny" }
`

const releasedManifest = `
export "api" { to = ["dc1"] }
intention "dc1:*" "api" { action = "allow" }
intention "dc1:batch" "api" { action = "deny" }
`

// TestPeerOnRelease peers a mesh that uses all datacenter settings with a mesh that runs the latest release, from either end.
func TestPeerOnRelease(t *testing.T) {
	t.Parallel()
	release := programs.Latest()

	for name, peer := range map[string]func(current, old *meshtest.Mesh){
		"old mesh accepts":  func(current, old *meshtest.Mesh) { current.Peer("dc1", old, "dc2") },
		"old mesh connects": func(current, old *meshtest.Mesh) { old.Peer("dc2", current, "dc1") },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			config := meshtest.Config{Namespaces: true, DefaultPorts: true}
			current := meshtest.Start(t, config)
			config.ServerReleases = []programs.Release{release}
			old := current.StartNeighbor("dc2", config)

			machine := current.AddMachine("new-host")
			token := machine.Write(current.Meshctl("token", "create", "--policy", "admin"), 0o600, "consul-api.token")
			newHost := current.JoinMachine(machine, meshtest.HostConfig{AgentHCL: fmt.Sprintf(movedHostHCL, "dc1", token)})
			oldHost := old.Join("old-host", meshtest.HostConfig{Agent: release, Proxy: release})

			peer(current, old)
			current.Apply(datacenterManifest)
			old.Apply(releasedManifest)

			for site, h := range map[string]*meshtest.Host{"dc1": newHost, "dc2": oldHost} {
				defineMeshGateway(h)
				h.RunService("api", meshtest.Respond("api in "+site))
			}
			awaitRemoteCalls(t, newHost, "dc2")
			awaitRemoteCalls(t, oldHost, "dc1")

			// The old mesh doesn't list its services, and the local api must not stand in for them.
			monitor := &host{Host: machine}
			if got, err := monitor.resolve("api.service.dc2.consul."); err == nil {
				t.Errorf("api.service.dc2.consul resolves to %s", got)
			}
			if got, err := monitor.findInstances("/v1/health/service/api?dc=dc2"); err == nil {
				t.Errorf("?dc=dc2 lists %s", got)
			}
		})
	}
}

// awaitRemoteCalls waits until web can call api in the other site, and batch is denied.
func awaitRemoteCalls(t *testing.T, h *meshtest.Host, site string) {
	t.Helper()

	client := h.Client(&http.Transport{})
	meshtest.AwaitResponse(t, client, h.DefineCaller("web", site+":api"), "200 [] api in "+site)

	url := h.DefineCaller("batch", site+":api")
	check.Within(t, check.Timeout, "batch is denied", func() string {
		got := meshtest.Get(client, url)
		if strings.HasPrefix(got, "200") {
			t.Fatalf("a denied call passed: %s", got)
		}
		if !strings.HasPrefix(got, "403") {
			return got
		}
		return ""
	})
}
