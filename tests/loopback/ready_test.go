package loopback_test

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/meshd/meshd/tests/check"
	"github.com/meshd/meshd/tests/ports"
)

func TestDrainedGatewayFailsReadinessAndKeepsServing(t *testing.T) {
	m, port := startMesh(t), ports.Free(t)
	_, ready := m.addHost("vm-a", "edge", "id = \"one\"\ngateway { address = \"127.0.0.1\" }")
	m.addHost("vm-b", "web", fmt.Sprintf("port = %d\nprotocol = \"tcp\"", startApplication(t, "web")))
	check.Eventually(t, "both services are registered", func() bool { return strings.Count(m.meshctl("services", "-o", "csv"), "\n") == 3 })
	m.meshctl("apply", "-f", m.write("edge.hcl", fmt.Sprintf(`
		gateway "edge" {
			listeners = [{ name = "shop", port = %d, protocol = "tcp" }]
			site "shop" {
				listeners = ["shop"]
				service   = "web"
			}
		}
		intention "edge" "web" { action = "allow" }
	`, port)))
	client := &http.Client{Transport: &http.Transport{DisableKeepAlives: true}, Timeout: check.Timeout}
	await := func(url, want string) {
		t.Helper()
		check.Within(t, check.Timeout, want, func() string {
			if got := get(client, url); got != want {
				return got
			}
			return ""
		})
	}
	await(ready, "200 [] ")
	for _, target := range []string{"vm-a", "instance/edge/vm-a/one"} {
		m.meshctl("drain", target)
		await(ready, "503 [] the gateway is drained\n")
		await(fmt.Sprintf("http://127.0.0.1:%d/", port), "200 [] web")
		m.meshctl("undrain", target)
		await(ready, "200 [] ")
	}
}
