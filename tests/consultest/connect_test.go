//go:build integration

package consultest_test

import (
	"cmp"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/hashicorp/consul/api"

	ct "github.com/meshd/meshd/tests/consultest"
)

// TestBridgeToSidecars uses a real Consul and its built-in sidecars. make interop-consul runs it.
func TestBridgeToSidecars(t *testing.T) {
	t.Parallel()
	program, err := exec.LookPath(cmp.Or(os.Getenv("CONSUL"), "consul"))
	if err != nil {
		t.Skip("needs a real Consul: put it on the PATH, or set CONSUL")
	}
	http := ct.Port()
	c := &ct.Consul{Client: ct.SDK(t, ct.At(http), ""), Address: ct.At(http)}
	ct.Start(t, program, "agent", "-dev", "-node", "c1", "-bind", ct.IP(), "-client", ct.IP(), "-hcl", fmt.Sprintf(`disable_update_check = true
		ports { http = %d, server = %d, serf_lan = %d, serf_wan = -1, dns = -1, grpc = -1 }`, http, ct.Port(), ct.Port()))
	ct.Eventually(t, "true", func() string {
		_, _, err := c.Agent().ConnectCALeaf("old", nil)
		return fmt.Sprint(err == nil)
	})
	_, _, err = c.ConfigEntries().Set(&api.ServiceConfigEntry{Kind: api.ServiceDefaults, Name: "old", Protocol: "http"}, nil)
	ct.Check(t, err)
	deny := func(source, destination string) {
		_, err := c.Raw().Write("/v1/connect/intentions/exact?source="+source+"&destination="+destination, &api.Intention{Action: "deny"}, nil, nil)
		if err != nil { // before Consul 1.9
			_, _, err = c.Connect().IntentionCreate(&api.Intention{SourceName: source, DestinationName: destination, Action: "deny", SourceType: "consul"}, nil) //nolint:staticcheck // see above
		}
		ct.Check(t, err)
	}
	deny("Bad_New", "old")
	deny("bad-old", "new")
	sidecar := func(name string) string {
		app, up := ct.App(t, name), ct.Port()
		ct.Check(t, c.Agent().ServiceRegister(&api.AgentServiceRegistration{Name: name, Port: app, Address: ct.IP(), Connect: &api.AgentServiceConnect{
			SidecarService: &api.AgentServiceRegistration{Port: int(ct.Port()), Check: &api.AgentServiceCheck{TTL: "1h", Status: "passing"}, Proxy: &api.AgentServiceConnectProxyConfig{
				Config:    map[string]any{"bind_address": ct.IP()},
				Upstreams: []api.Upstream{{DestinationName: "new", LocalBindAddress: ct.IP(), LocalBindPort: int(up)}},
			}},
		}}))
		ct.Start(t, program, "connect", "proxy", "-http-addr", c.Address, "-sidecar-for", name)
		return ct.At(up)
	}
	fromOld, fromBadOld := sidecar("old"), sidecar("bad-old")

	m, fromNew, fromBadNew := ct.NewMesh(t), ct.Port(), ct.Port()
	m.Apply(t, `intention "*" "old" { action = "allow" }
		intention "bad-old" "new" { action = "allow" }
		intention "old" "new" { rules = [{ action = "allow", path = "/" }] }`)
	bridge := m.Join(t, "bridge", "", bridgeTo(t, c, "connect {}"), "*")
	m.Join(t, "a", "", "", "*").Define(t, `service "new" {
		port = %d
		protocol = "http"
		upstreams = [{ service = "old", local_address = %q, local_port = %d }]
	}
	service "bad-new" {
		upstreams = [{ service = "old", local_address = %[2]q, local_port = %[4]d }]
	}`, ct.App(t, "new"), ct.IP(), fromNew, fromBadNew)
	verify := func() {
		ct.Eventually(t, "old", func() string { return ct.Get(ct.At(fromNew)) })
		ct.Eventually(t, "new", func() string { return ct.Get(fromOld) })
		has(t, ct.Get(fromOld+"/admin"), "403")
		ct.Eventually(t, "true", func() string { // only Consul denies these two
			if got := ct.Get(ct.At(fromBadNew)); got == "old" || ct.Get(fromBadOld) == "new" {
				t.Fatal("a call that Consul denies passed")
			}
			log, _ := os.ReadFile(bridge.Log)
			return fmt.Sprint(strings.Contains(string(log), "bad-old: denied by Consul"))
		})
	}
	verify()
	bridge.Kill()
	bridge.Start(t)
	verify()
}
