//go:build integration

package sidecars_test

import (
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/hashicorp/consul/api"

	ct "github.com/meshd/meshd/tests/interop/consultest"
	"github.com/meshd/meshd/tests/testutil/consulcmd"
	"github.com/meshd/meshd/tests/testutil/envoytest"
	"github.com/meshd/meshd/tests/testutil/meshtest"
)

func TestMain(m *testing.M) { meshtest.Main(m) }

// TestBridgeToSidecars uses a real Consul with its built-in sidecars, and one real Envoy.
func TestBridgeToSidecars(t *testing.T) {
	t.Parallel()
	c := ct.RealConsul(t, consulcmd.Packaged)
	ct.Eventually(t, "true", func() string {
		_, _, err := c.Agent().ConnectCALeaf("old", nil)
		return fmt.Sprint(err == nil)
	})
	_, _, err := c.ConfigEntries().Set(&api.ServiceConfigEntry{Kind: api.ServiceDefaults, Name: "old", Protocol: "http"}, nil)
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
	logs := map[string]string{}
	sidecar := func(name string) string {
		app, up := ct.App(t, name), ct.Port()
		ct.Check(t, c.Agent().ServiceRegister(&api.AgentServiceRegistration{Name: name, Port: app, Address: ct.IP(), Connect: &api.AgentServiceConnect{
			SidecarService: &api.AgentServiceRegistration{Port: int(ct.Port()), Check: &api.AgentServiceCheck{TTL: "1h", Status: "passing"}, Proxy: &api.AgentServiceConnectProxyConfig{
				Config:    map[string]any{"bind_address": ct.IP()},
				Upstreams: []api.Upstream{{DestinationName: "new", LocalBindAddress: ct.IP(), LocalBindPort: int(up)}},
			}},
		}}))
		logs[name] = ct.Start(t, c.Program, "connect", "proxy", "-http-addr", c.Address, "-sidecar-for", name).Log
		return ct.At(up)
	}
	fromOld, fromBadOld := sidecar("old"), sidecar("bad-old")

	m, fromNew, fromBadNew, toEnvoy := ct.NewMesh(t), ct.Port(), ct.Port(), ct.Port()
	m.Apply(`intention "*" "old" { action = "allow" }
		intention "new" "envoy" { action = "allow" }
		intention "envoy" "new" { action = "allow" }
		intention "bad-old" "new" { action = "allow" }
		intention "old" "new" { rules = [{ action = "allow", path = "/" }] }`)
	bridge := m.Join(t, "bridge", "", fmt.Sprintf("catalog \"consul\" {\n address = %q\n connect {}\n}", c.Address), "*")
	m.Join(t, "a", "", "", "*").Define(t, `service "new" {
		port = %d
		protocol = "http"
		upstreams = [{ service = "old", local_address = %q, local_port = %d }, { service = "envoy", local_address = %[2]q, local_port = %[5]d }]
	}
	service "bad-new" {
		upstreams = [{ service = "old", local_address = %[2]q, local_port = %[4]d }]
	}`, ct.App(t, "new"), ct.IP(), fromNew, fromBadNew, toEnvoy)
	verify := func() {
		ct.Eventually(t, "old", func() string { return ct.Get(ct.At(fromNew)) })
		ct.Eventually(t, "new", func() string { return ct.Get(fromOld) })
		ct.Eventually(t, "403 Forbidden", func() string { return ct.Get(fromOld + "/admin") })
		ct.Eventually(t, "true", func() string { // only Consul denies these two
			if got := ct.Get(ct.At(fromBadNew)); got == "old" || ct.Get(fromBadOld) == "new" {
				t.Fatal("a call that Consul denies passed")
			}
			log := bridge.Agent.Output()
			old, _ := os.ReadFile(logs["old"])
			return fmt.Sprint(strings.Contains(log, "bad-old: denied by Consul") && strings.Contains(string(old), "Bad_New"))
		})
	}
	verify()
	fromEnvoy := startEnvoy(t, c)
	ct.Eventually(t, "new", func() string { return ct.Get(fromEnvoy) })
	ct.Eventually(t, "envoy", func() string { return ct.Get(ct.At(toEnvoy)) })
	bridge.Agent.Kill()
	bridge.StartAgent()
	verify()
	ct.Eventually(t, "new", func() string { return ct.Get(fromEnvoy) }) // the port survived the restart

	_, err = c.Connect().CASetConfig(&api.CAConfig{Provider: "consul", Config: map[string]any{"PrivateKey": ct.NewKeyPEM()}}, nil)
	ct.Check(t, err)
	for _, service := range []string{"old", "new"} {
		ct.Eventually(t, "2", func() string { // the new root is cross-signed
			verify()
			leaf, _, err := c.Agent().ConnectCALeaf(service, nil)
			ct.Check(t, err)
			return fmt.Sprint(strings.Count(leaf.CertPEM, "BEGIN"))
		})
	}
	bridge.Agent.Kill() // closes the pooled connections
	bridge.StartAgent()
	verify()
}

// startEnvoy runs the sidecar of the service "envoy", and returns its upstream to "new". A static configuration stands in for
// Consul's xDS, with Consul's real certificates and catalog. The sidecar accepts only the caller "new".
func startEnvoy(t *testing.T, c *ct.Consul) string {
	t.Helper()
	app, public, up := ct.App(t, "envoy"), ct.Port(), ct.Port()
	ct.Check(t, c.Agent().ServiceRegister(&api.AgentServiceRegistration{Name: "envoy", Port: app, Address: ct.IP(), Connect: &api.AgentServiceConnect{
		SidecarService: &api.AgentServiceRegistration{Port: int(public), Check: &api.AgentServiceCheck{TTL: "1h", Status: "passing"}},
	}}))
	roots, _, err := c.Agent().ConnectCARoots(nil)
	ct.Check(t, err)
	leaf, _, err := c.Agent().ConnectCALeaf("envoy", nil)
	ct.Check(t, err)
	entries, _, err := c.Health().Connect("new", "", true, nil)
	if err != nil || len(entries) != 1 {
		t.Fatalf("got %d sidecars of new, want 1: %v", len(entries), err)
	}
	const types = "type.googleapis.com/envoy.extensions."
	socket := func(kind, rest string) string {
		return fmt.Sprintf(`transport_socket: {name: tls, typed_config: {"@type": %stransport_sockets.tls.v3.%sTlsContext, %s, common_tls_context: {alpn_protocols: [http/1.1],
			tls_certificates: [{certificate_chain: {inline_string: %q}, private_key: {inline_string: %q}}],
			validation_context: {trusted_ca: {inline_string: %q}, match_typed_subject_alt_names: [{san_type: URI, matcher: {exact: "spiffe://%s/ns/default/dc/dc1/svc/new"}}]}}}}`,
			types, kind, rest, leaf.CertPEM, leaf.PrivateKeyPEM, roots.Roots[0].RootCertPEM, roots.TrustDomain)
	}
	listener := func(port uint16, cluster, rest string) string {
		return fmt.Sprintf(`{address: {socket_address: {address: %s, port_value: %d}}, filter_chains: [{filters: [{name: tcp,
			typed_config: {"@type": %sfilters.network.tcp_proxy.v3.TcpProxy, stat_prefix: x, cluster: %s}}], %s}]}`, ct.IP(), port, types, cluster, rest)
	}
	cluster := func(name, ip string, port int, rest string) string {
		return fmt.Sprintf(`{name: %s, load_assignment: {cluster_name: %[1]s, endpoints: [{lb_endpoints: [{endpoint: {address: {socket_address: {address: %s, port_value: %d}}}}]}]}, %s}`, name, ip, port, rest)
	}
	config := fmt.Sprintf("{static_resources: {listeners: [%s, %s], clusters: [%s, %s]}}",
		listener(public, "app", socket("Downstream", "require_client_certificate: true")), listener(up, "new", "name: up"), cluster("app", "127.0.0.1", app, "type: STATIC"),
		cluster("new", entries[0].Service.Address, entries[0].Service.Port, socket("Upstream", "sni: new.default.dc1.internal."+roots.TrustDomain)))
	ct.Start(t, envoytest.Program(t), "--disable-hot-restart", "--concurrency", "1", "-c", ct.File(t, "envoy.yaml", strings.Join(strings.Fields(config), " ")))
	return ct.At(up)
}
