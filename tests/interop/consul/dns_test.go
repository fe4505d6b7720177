//go:build integration

package consul_test

import (
	"fmt"
	"net"
	"strings"
	"testing"

	"github.com/hashicorp/consul/api"

	ct "github.com/meshd/meshd/tests/interop/consultest"
	"github.com/meshd/meshd/tests/testutil/consulcmd"
)

// TestSameDNSAnswers registers the same services in the mesh and in a Consul, and sends both the same queries.
func TestSameDNSAnswers(t *testing.T) {
	m, c, ours := ct.NewMesh(t), ct.RealConsul(t, consulcmd.Packaged), ct.At(ct.Port())
	token := m.Token(t, "admin").Secret
	h := m.Join(t, "c1", fmt.Sprintf("default_token_file = %q", ct.File(t, "token", token)), fmt.Sprintf("dns {\n addresses = [%q]\n forward = \"off\"\n consul {}\n}", ours), "*")
	app, err := net.Listen("tcp", ct.At(ct.Port()))
	ct.Check(t, err)
	defer app.Close() //nolint:errcheck // the test is over
	open, _ := app.Addr().(*net.TCPAddr)
	ttl := func(status string) *api.AgentServiceCheck { return &api.AgentServiceCheck{TTL: "1h", Status: status} }
	passing := ttl(api.HealthPassing)
	for _, r := range []*api.AgentServiceRegistration{
		{Name: "web", ID: "web-1", Address: "127.0.0.1", Port: ct.App(t, ""), Tags: []string{"Primary", "v1.2"}, Check: passing},
		{Name: "web", ID: "web-2", Address: "127.0.0.1", Port: ct.App(t, ""), Weights: &api.AgentWeights{Passing: 9, Warning: 2}, Check: ttl(api.HealthWarning)},
		{Name: "web", ID: "web-3", Address: "127.0.0.1", Port: ct.App(t, ""), Tags: []string{"down"}, Check: ttl(api.HealthCritical)},
		{Name: "Billing_API", Address: "127.0.0.1", Port: ct.App(t, ""), Check: passing},
		{Name: "node", Address: ct.IP(), Port: open.Port, Check: passing},
		{Name: "named", Address: "localhost", Port: ct.App(t, ""), Check: passing},
	} {
		for _, address := range []string{c.Address, h.API} {
			ct.Eventually(t, "<nil>", func() string { return fmt.Sprint(ct.SDK(t, address, "").Agent().ServiceRegister(r)) })
		}
	}
	theirs := c.DNS
	for _, server := range []string{theirs, ours} {
		for question, records := range map[string]int{"web": 2, "billing_api": 1, "node": 1, "named": 1} {
			ct.Eventually(t, fmt.Sprint(records), func() string {
				return fmt.Sprint((strings.Count(ct.Dig(server, question+".service.consul SRV"), " ") + 1) / 4)
			})
		}
		ct.Eventually(t, "localhost.", func() string { return ct.Dig(server, "named.service.consul A") })
	}
	for _, name := range []string{
		"web.service", "WEB.Service.DC1", "primary.web.service", "v1.2.web.service.dc1", "down.web.service", "typo.web.service", "typo.service",
		"_web._tcp.service", "_web._primary.service.dc1", "_web._udp.service", "billing_api.service", "node.service", "named.service",
		"c1.node", "c1.node.dc1", "typo.node", "7f000001.addr.dc1", "typo", "web.typo",
	} {
		for _, kind := range []string{"A", "AAAA", "SRV"} {
			question := name + ".consul " + kind
			if kind != "A" && strings.Contains(name, ".addr") || question == "typo.node.consul SRV" {
				continue // Consul 1.8 returns an A record for any type, and doesn't look up the node for SRV
			}
			if got, want := ct.Dig(ours, question), ct.Dig(theirs, question); got != want {
				t.Errorf("%s: got %s, but Consul returns %s", question, got, want)
			}
		}
	}
}
