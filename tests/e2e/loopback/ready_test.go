package loopback_test

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
	"github.com/meshd/meshd/tests/testutil/ports"
)

// readinessEndpoint returns the setting that enables an agent's readiness endpoint, and the endpoint's URL.
func readinessEndpoint(t *testing.T) (setting, url string) {
	t.Helper()
	address := ports.Address(t)
	return fmt.Sprintf("ready_address = %q", address), "http://" + address + "/ready"
}

func TestDrainedGatewayFailsReadinessAndKeepsServing(t *testing.T) {
	t.Parallel()

	m := meshtest.Start(t, meshtest.Config{})
	setting, ready := readinessEndpoint(t)
	edge := m.Join("vm-a", meshtest.HostConfig{AgentHCL: setting})
	edge.DefineService("edge", "id = \"one\"\ngateway { address = \"127.0.0.1\" }")
	web := m.Join("vm-b", meshtest.HostConfig{})
	web.DefineService("web", fmt.Sprintf("port = %d\nprotocol = \"tcp\"", web.Serve(meshtest.Respond("web"))))
	check.Eventually(t, "both services are registered", func() bool { return strings.Count(m.Meshctl("services", "-o", "csv"), "\n") == 3 })

	port := ports.Free(t)
	m.Apply(fmt.Sprintf(`
		gateway "edge" {
			listeners = [{ name = "shop", port = %d, protocol = "tcp" }]
			site "shop" {
				listeners = ["shop"]
				service   = "web"
			}
		}
		intention "edge" "web" { action = "allow" }
	`, port))

	client := edge.Client(&http.Transport{DisableKeepAlives: true})
	meshtest.AwaitResponse(t, client, ready, "200 [] ")
	for _, target := range []string{"vm-a", "instance/edge/vm-a/one"} {
		m.Meshctl("drain", target)
		meshtest.AwaitResponse(t, client, ready, "503 [] the gateway is drained\n")
		meshtest.AwaitResponse(t, client, fmt.Sprintf("http://127.0.0.1:%d/", port), "200 [] web")
		m.Meshctl("undrain", target)
		meshtest.AwaitResponse(t, client, ready, "200 [] ")
	}
}
