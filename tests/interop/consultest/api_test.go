//go:build integration

package consultest_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/internal/platform/consul"
	ct "github.com/meshd/meshd/tests/interop/consultest"
)

// block starts a blocking query at the present index.
func block(t *testing.T, c *api.Client, service string, q api.QueryOptions) <-chan string {
	t.Helper()
	_, before, err := c.Health().Service(service, "", false, &q)
	ct.Check(t, err)
	answer := make(chan string, 1)
	go func() {
		q.WaitIndex, q.WaitTime = before.LastIndex, time.Minute
		if entries, meta, err := c.Health().Service(service, "", false, q.WithContext(t.Context())); err != nil {
			answer <- err.Error()
		} else {
			answer <- fmt.Sprint("[", show(entries), "] higher=", meta.LastIndex > before.LastIndex)
		}
	}()
	return answer
}

// awaitMesh waits until the proxy serves a service. Until then, its status can change although it is already passing.
func awaitMesh(t *testing.T, c *api.Client, service string) {
	t.Helper()

	ct.Eventually(t, "1 <nil>", func() string {
		entries, _, err := c.Health().Connect(service, "", true, nil)
		return fmt.Sprint(len(entries), err)
	})
}

func TestBlockingQueries(t *testing.T) {
	t.Parallel()
	m := ct.NewMesh(t)
	a, b, token := m.Join(t, "a", "", "", "*"), m.Join(t, "b", "", "", "*"), m.Token(t, "admin").Secret
	writer, reader := ct.SDK(t, a.API, token).Agent(), ct.SDK(t, b.API, token)

	absent := block(t, reader, "web", api.QueryOptions{})
	ct.Check(t, writer.ServiceRegister(ct.Service(t, "db", "db")))
	ct.Check(t, writer.ServiceRegister(ct.Service(t, "web", "web-1")))
	has(t, healthOf(reader, "web", &api.QueryOptions{RequireConsistent: true})(), "web-1=")
	has(t, <-absent, "[web-1=")
	ct.Eventually(t, "web-1=passing", healthOf(reader, "web", nil))
	awaitMesh(t, reader, "web")

	// Another service's change, and a report without news, leave the index alone.
	_, before, err := reader.Health().Service("web", "", false, nil)
	ct.Check(t, err)
	waiting := block(t, reader, "web", api.QueryOptions{})
	ct.Check(t, writer.UpdateTTL("service:web-1", "still fine", api.HealthPassing))
	ct.Check(t, writer.EnableServiceMaintenance("db", "backup"))
	ct.Eventually(t, "db=maintenance", healthOf(reader, "db", nil))
	_, after, err := reader.Health().Service("web", "", false, &api.QueryOptions{WaitIndex: before.LastIndex, WaitTime: 200 * time.Millisecond})
	if err != nil || after.LastIndex != before.LastIndex || after.RequestTime < 200*time.Millisecond || !after.KnownLeader {
		t.Errorf("index %d, then %+v, %v", before.LastIndex, after, err)
	}
	ct.Check(t, writer.UpdateTTL("service:web-1", "", api.HealthWarning))
	has(t, <-waiting, "[web-1=warning] higher=true")

	waiting = block(t, reader, "web", api.QueryOptions{NodeMeta: map[string]string{"rack": "7"}})
	m.Apply("node \"a\" {\n services = [\"*\"]\n labels = { rack = \"7\" }\n}")
	has(t, <-waiting, "[web-1=warning] higher=true")

	waiting = block(t, reader, "web", api.QueryOptions{})
	ct.Check(t, writer.ServiceDeregister("web-1"))
	has(t, <-waiting, "[] higher=true")

	// Of several ports, clients get the default one.
	a.Define(t, "service \"two\" {\n ports = [{ name = \"admin\", port = %d }, { name = \"http\", port = %d, default = true }]\n}", ct.App(t, ""), ct.App(t, "http"))
	ct.Eventually(t, "two=passing", healthOf(reader, "two", nil))
	rows, _, err := ct.SDK(t, a.API, token).Catalog().Service("two", "", &api.QueryOptions{RequireConsistent: true})
	ct.Check(t, err)
	has(t, ct.Get(fmt.Sprint(rows[0].ServiceAddress, ":", rows[0].ServicePort))+" "+rows[0].Address, "http "+ct.IP())
}

func TestConsistentReadsSeeTheAgentsWrites(t *testing.T) {
	t.Parallel()

	m := ct.NewMesh(t)
	c := ct.SDK(t, m.Join(t, "a", "", "", "*").API, m.Token(t, "admin").Secret)
	agent, read := c.Agent(), healthOf(c, "web", &api.QueryOptions{RequireConsistent: true})

	ct.Check(t, agent.ServiceRegister(ct.Service(t, "web", "web-1")))
	ct.Check(t, agent.CheckRegister(&api.AgentCheckRegistration{
		ID: "disk", Name: "disk", AgentServiceCheck: api.AgentServiceCheck{TTL: "1h", Status: api.HealthPassing},
	}))
	awaitMesh(t, c, "web")

	for range 20 {
		for _, id := range []string{"service:web-1", "disk"} {
			for _, status := range []string{api.HealthCritical, api.HealthPassing} {
				ct.Check(t, agent.UpdateTTL(id, "", status))
				has(t, read(), "web-1="+status)
			}
		}

		ct.Check(t, agent.EnableServiceMaintenance("web-1", ""))
		has(t, read(), "web-1=maintenance")
		ct.Check(t, agent.DisableServiceMaintenance("web-1"))
		has(t, read(), "web-1=passing")
	}
}

func TestOutages(t *testing.T) {
	t.Parallel()
	m := ct.NewMesh(t)
	h := m.Join(t, "a", "", "", "*")
	c := ct.SDK(t, h.API, m.Token(t, "admin").Secret)
	ct.Check(t, c.Agent().ServiceRegister(ct.Service(t, "Web_UI", "web/1")))
	ct.Eventually(t, "web/1=passing", healthOf(c, "Web_UI", nil))
	awaitMesh(t, c, "Web_UI")
	_, before, err := c.Catalog().Services(nil)
	ct.Check(t, err)

	h.Agent.Kill()
	holder, err := net.Listen("tcp", h.API) // as a Consul agent that still runs
	ct.Check(t, err)
	h.Agent.Start()
	h.Agent.AwaitLog("stop the Consul agent")
	h.Agent.AwaitLog("proxy attached")
	ct.Check(t, holder.Close())
	ct.Eventually(t, "<nil>", func() string { return fmt.Sprint(c.Agent().UpdateTTL("service:web/1", "", api.HealthPassing)) })
	ct.Eventually(t, "web/1=passing", healthOf(c, "Web_UI", nil))
	awaitMesh(t, c, "Web_UI")
	names, after, err := c.Catalog().Services(nil)
	ct.Check(t, err)
	has(t, fmt.Sprint(names, after.LastIndex > before.LastIndex), "map[Web_UI:[] consul:[]] true")

	waiting := block(t, c, "Web_UI", api.QueryOptions{AllowStale: true})
	m.Server.Kill()
	ct.Eventually(t, "web/1=passing false", func() string {
		entries, meta, err := c.Health().Service("Web_UI", "", true, &api.QueryOptions{AllowStale: true})
		ct.Check(t, err)
		return fmt.Sprint(show(entries), " ", meta.KnownLeader)
	})
	has(t, healthOf(c, "Web_UI", nil)(), "500 (No cluster leader")
	has(t, c.Agent().ServiceRegister(ct.Service(t, "db", "db")), "500 (No cluster leader")
	_, _, err = c.Agent().ConnectCALeaf("Web_UI", nil)
	has(t, err, "500 (No cluster leader")
	ct.Check(t, c.Agent().UpdateTTL("service:web/1", "", api.HealthCritical))
	m.StartServer()
	has(t, <-waiting, "[web/1=critical] higher=true")

	// Tokens in use keep working if the agent restarts during an outage, unless it knew that they were deleted.
	deleted, unused := m.Token(t, "admin"), m.Token(t, "admin")
	update := func(c *api.Client) string {
		return fmt.Sprint(c.Agent().UpdateTTL("service:web/1", "", api.HealthPassing))
	}
	has(t, update(ct.SDK(t, h.API, deleted.Secret)), "<nil>")
	if out, err := m.Ctl("token", "delete", deleted.Token.Accessor); err != nil {
		t.Fatal(err, out)
	}
	ct.Eventually(t, "Unexpected response code: 403 (ACL not found)", func() string { return update(ct.SDK(t, h.API, deleted.Secret)) })
	m.Server.Kill()
	h.Agent.Kill()
	h.Agent.Start()
	ct.Eventually(t, "<nil>", func() string { return update(c) })
	has(t, update(ct.SDK(t, h.API, deleted.Secret)), "500 (No cluster leader")
	has(t, update(ct.SDK(t, h.API, unused.Secret)), "500 (No cluster leader")
}

const policies = `
	policy "web"   { rules = [{ kinds = ["service", "instance"], namespace = "default", name = "web*", verbs = ["write"] }] }
	policy "drain" { rules = [{ kinds = ["instance"], namespace = "*", name = "*", verbs = ["write"] }] }
	policy "shop"  { rules = [{ kinds = ["service", "instance"], namespace = "shop", name = "*", verbs = ["write"] }] }
	policy "audit" { rules = [{ kinds = ["audit"], verbs = ["read"] }] }
	namespace "shop" {}
`

func TestTokensAndBadInput(t *testing.T) {
	t.Parallel()
	m := ct.NewMesh(t)
	m.Apply(policies)
	h, web := m.Join(t, "a", "", "", "web", "web-idle", "db", "kept", "shop/*", "typo/*"), m.Token(t, "web")
	tokens := map[string]string{"web": web.Secret, "wrong": "no-such-token"}
	for _, policy := range []string{"admin", "read-only", "drain", "shop", "audit"} {
		tokens[policy] = m.Token(t, policy).Secret
	}
	admin := ct.SDK(t, h.API, tokens["admin"])
	h.Define(t, "service \"kept\" {\n workload { user = \"nobody\" }\n check \"beat\" { ttl = \"1h\" }\n}")
	ct.Check(t, admin.Agent().ServiceRegister(ct.Service(t, "db", "db")))
	ct.Eventually(t, "kept=critical", healthOf(admin, "kept", nil))
	const register = "PUT /v1/agent/service/register "
	upstream := func(bind string) string {
		return register + `{"Name": "web", "Connect": {"SidecarService": {"Proxy": {"Upstreams": [{"DestinationName": "db", ` + bind + `}]}}}}`
	}
	for _, c := range [][3]string{
		{"none", "GET /v1/catalog/services", "403 Permission denied: send a meshd API token"},
		{"none", "GET /v1/catalog/services?token=" + tokens["read-only"], `200 {"consul":[],"db":[],"kept":[]}`},
		{"wrong", "GET /v1/agent/self", "403 ACL not found"},
		{"audit", "GET /v1/health/state/any?consistent", "200 []"},
		{"web", "GET /v1/agent/services", "200 {}"},
		{"web", "GET /v1/agent/checks", "200 {}"},
		{"web", "GET /v1/catalog/nodes", "200 []"},
		{"web", "GET /v1/health/service/db", "200 []"},
		{"web", "GET /v1/agent/service/db", "404"},
		{"web", "GET /v1/agent/health/service/name/db", "404"},
		{"web", "GET /v1/agent/connect/ca/leaf/db", "403"},
		{"web", "GET /v1/agent/connect/ca/leaf/web-idle", "403 Permission denied: web-idle has no instance"},
		{"web", "PUT /v1/agent/check/fail/service:db", "404"},
		{"web", "PUT /v1/agent/service/deregister/db", "404"},
		{"web", register + `{"Name": "db", "ID": "db-2"}`, "403"},
		{"web", register + `{"Name": "web", "ID": "db"}`, "403"},
		{"web", register + `{"Name": "web", "Namespace": "shop"}`, "403"},
		{"web", register + `{"Name": "web", "Check": {"CheckID": "service:db", "TTL": "1h"}}`, "another service has a check"},
		{"web", register + `{"name": "web", "tags": ["a"]}`, "200"},
		{"shop", register + `{"Name": "web"}`, "403"},
		{"shop", register + `{"Name": "cart", "Namespace": "shop"}`, "200"},
		{"shop", "GET /v1/agent/services?ns=shop", `200 {"cart":`},
		{"drain", register + `{"Name": "web"}`, "403"},
		{"drain", "GET /v1/agent/connect/ca/leaf/db", "403"},
		{"read-only", "GET /v1/agent/connect/ca/leaf/db", "403"},
		{"read-only", "PUT /v1/agent/check/fail/service:db", "403"},
		{"read-only", "PUT /v1/agent/check/deregister/service:db", "403"},
		{"read-only", `PUT /v1/agent/check/register {"Name": "x", "ServiceID": "db", "TTL": "1h"}`, "403"},
		{"read-only", "PUT /v1/agent/service/maintenance/db?enable=true", "403"},
		{"read-only", "PUT /v1/agent/service/deregister/db", "403"},
		{"admin", register + `{"Name": "payments"}`, "403 Permission denied: node a is not allowed to run payments"},
		{"admin", register + `{"Name": "kept", "ID": "other"}`, "to the processes in its workload block"},
		{"admin", "GET /v1/agent/connect/ca/leaf/kept", "to the processes in its workload block"},
		{"admin", "PUT /v1/agent/service/deregister/kept", "not registered through this API"},
		{"admin", "PUT /v1/agent/check/pass/beat", "200"},
		{"admin", register + `{"Name": "x", "Namespace": "typo"}`, "400"},
		{"admin", register + `{"Name": "web", "Port": "http"}`, "400 Invalid service: Port"},
		{"admin", register + `{"Name": "web", "Tags": ["` + strings.Repeat("t", 140<<10) + `"]}`, "shorten them"},
		{"admin", register + `{"Name": "web", "Check": {"Args": ["true"], "Interval": "1s"}}`, "script checks are allowed only as command checks in service files"},
		{"admin", register + `null`, "400"},
		{"admin", register + `{"Name":`, "400 Request decode failed"},
		{"admin", upstream(`"LocalBindAddress": "` + strings.Replace(h.API, ":", `", "LocalBindPort": `, 1)), "is already used by the Consul API"},
		{"admin", "GET /v1/agent/service/web", `"Tags":["a"]`},
		{"admin", "GET /v1/catalog/services?wait=5", "400 Invalid wait time"},
		{"admin", "GET /v1/catalog/services?dc=dc2", "500 No path to datacenter"},
		{"admin", "GET /v1/catalog/services?filter=ServiceName==db", `200 {"db":[]}`},
		{"admin", "GET /v1/catalog/services?filter=Servce==db", "400"},
		{"admin", "GET /v1/catalog/services?filter=" + strings.Repeat("(", 40), "400"},
		{"admin", "DELETE /v1/catalog/services", "405"},
		{"admin", "GET /v1/kv/config", "501"},
		{"admin", register + `{"Name": "web", "Tags": ["a", "` + strings.Repeat("t", 900) + `"]}`, "200"},
		{"admin", "GET /v1/catalog/services?consistent", strings.Repeat("t", 900)},
		{"admin", upstream(`"LocalBindSocketPath": "` + h.Machine.Dir + `/s"`), "200"},
	} {
		if got, _ := ct.Call(t, h.API, tokens[c[0]], c[1]); len(c[2]) == 3 && got[:3] != c[2] || !strings.Contains(got, c[2]) {
			t.Errorf("%s: %s\n got %s\nwant %s", c[0], c[1], got, c[2])
		}
	}

	h.Agent.AwaitLog("its upstream db is not open")
	if _, err := os.Stat(h.Machine.Dir + "/s"); err == nil {
		t.Error("a registration created a socket on the host")
	}
	ct.Eventually(t, "true", func() string {
		out, _ := m.Ctl("check")
		return fmt.Sprint(strings.Contains(out, "set consul_api.kv") && strings.Contains(out, "move the keys to Nomad variables"))
	})

	// A query that waits learns at once what was taken from its token.
	c := ct.SDK(t, h.API, web.Secret)
	ct.Eventually(t, "web=passing", healthOf(c, "web", nil))
	waiting := block(t, c, "web", api.QueryOptions{})
	m.Apply(strings.Replace(policies, "web*", "www", 1))
	has(t, <-waiting, "[] higher=true")
	waiting = block(t, c, "web", api.QueryOptions{AllowStale: true})
	_, err := m.Admin.DeleteToken(t.Context(), web.Token.Accessor, false)
	ct.Check(t, err)
	has(t, <-waiting, "403 (ACL not found)")
}

func TestSlashesAndSecretsInRegistrations(t *testing.T) {
	t.Parallel()
	m := ct.NewMesh(t)
	c := ct.SDK(t, m.Join(t, "a", "", "", "*").API, m.Token(t, "admin").Secret)
	for _, id := range []string{"http://web.example/up", "/team/web", "a/../b"} {
		ct.Check(t, c.Agent().ServiceRegister(ct.Service(t, "team/web", id)))
		ct.Check(t, c.Agent().UpdateTTL("service:"+id, "", api.HealthWarning))
		ct.Eventually(t, id+"=warning", healthOf(c, "team/web", nil))
		ct.Check(t, c.Agent().ServiceDeregister(id))
	}

	app := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if _, password, _ := r.BasicAuth(); password == "p@ss" && r.URL.RawQuery == "key=secret" {
			w.Header().Set("Location", "/up/?key=secret")
			w.WriteHeader(http.StatusFound)
		}
	}))
	defer app.Close()
	check := map[string]any{"HTTP": strings.Replace(app.URL, "//", "//user:p%40ss@", 1) + "/up?key=secret", "Interval": "1s", "DisableRedirects": true}
	_, err := c.Raw().Write("/v1/agent/service/register", map[string]any{"Name": "db", "Check": check}, nil, nil)
	ct.Check(t, err)
	ct.Eventually(t, "HTTP GET /up?…: 302 Found; this check does not follow redirects (redirected to /up/?…)", func() string {
		checks, err := c.Agent().Checks()
		ct.Check(t, err)
		return strings.ReplaceAll(checks["service:db"].Output, app.URL, "")
	})
}

func TestDefaultTokenAndKV(t *testing.T) {
	t.Parallel()
	m, store := ct.NewMesh(t), realConsulWithACLs(t)
	h := m.Join(t, "a", fmt.Sprintf("default_token_file = %q\n kv { address = %q }", ct.File(t, "token", m.Token(t, "read-only").Secret+"\r\n"), store.Address), "")
	has(t, ct.Get(h.API+"/v1/catalog/nodes"), `"Node":"a"`)
	for token, want := range map[string]string{ct.RootToken: "200 []", "wrong": "403 "} {
		got, _ := ct.Call(t, h.API, token, "GET /v1/session/list")
		has(t, got, want)
	}
	byName, err := api.NewClient(&api.Config{Address: "page.example", Transport: &http.Transport{
		DialContext: func(context.Context, string, string) (net.Conn, error) { return net.Dial("tcp", h.API) },
	}})
	ct.Check(t, err)
	has(t, healthOf(byName, "web", nil)(), "403 (Permission denied: the default token")
}

func TestConnect(t *testing.T) {
	t.Parallel()
	m := ct.NewMesh(t)
	m.Apply(`
		service "api" { ports = [{ name = "http", protocol = "http" }] }
		intention "web" "api" { action = "allow" }`)
	c, local := ct.SDK(t, m.Join(t, "a", "", "", "*").API, m.Token(t, "admin").Secret), ct.Port()
	ct.Check(t, c.Agent().ServiceRegister(ct.Service(t, "api", "api-1")))
	ct.Check(t, c.Agent().ServiceRegister(&api.AgentServiceRegistration{Name: "web", Connect: &api.AgentServiceConnect{SidecarService: &api.AgentServiceRegistration{
		Proxy: &api.AgentServiceConnectProxyConfig{Upstreams: []api.Upstream{{DestinationName: "api", LocalBindAddress: ct.IP(), LocalBindPort: int(local)}}},
	}}}))
	ct.Eventually(t, "api-1", func() string { return ct.Get(ct.At(local)) })

	leaf, meta, err := c.Agent().ConnectCALeaf("web", nil)
	ct.Check(t, err)
	again, waited, err := c.Agent().ConnectCALeaf("web", &api.QueryOptions{WaitIndex: meta.LastIndex, WaitTime: 100 * time.Millisecond})
	if err != nil || again.SerialNumber != leaf.SerialNumber || waited.LastIndex != meta.LastIndex || waited.RequestTime < 100*time.Millisecond {
		t.Errorf("the leaf again: %+v, %v", waited, err)
	}
	for caller, want := range map[string]bool{leaf.ServiceURI: true, leaf.ServiceURI + "2": false, "spiffe://other.test/ns/default/svc/web": false} {
		if got, err := c.Agent().ConnectAuthorize(&api.AgentAuthorizeParams{Target: "api", ClientCertURI: caller}); err != nil || got.Authorized != want {
			t.Errorf("%s: %+v, %v", caller, got, err)
		}
	}

	// Roots, leaf and endpoint are enough to call without a proxy of one's own.
	roots, _, err := c.Agent().ConnectCARoots(nil)
	ct.Check(t, err)
	entries, _, err := c.Health().Connect("api", "", true, nil)
	ct.Check(t, err)
	pair, err := tls.X509KeyPair([]byte(leaf.CertPEM), []byte(leaf.PrivateKeyPEM))
	ct.Check(t, err)
	to, trust := entries[0].Service, x509.VerifyOptions{Roots: x509.NewCertPool(), Intermediates: x509.NewCertPool()}
	trust.Roots.AppendCertsFromPEM([]byte(roots.Roots[0].RootCertPEM))
	trust.Intermediates.AppendCertsFromPEM([]byte(leaf.CertPEM))
	resp, err := (&http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{
		Certificates: []tls.Certificate{pair}, ServerName: to.Meta["mesh-server-name"], NextProtos: []string{"http/1.1"}, InsecureSkipVerify: true,
		VerifyConnection: func(s tls.ConnectionState) error { _, err := s.PeerCertificates[0].Verify(trust); return err },
	}}}).Get(fmt.Sprint("https://", to.Address, ":", to.Port))
	ct.Check(t, err)
	has(t, resp.Status, "200")
	ct.Check(t, resp.Body.Close())
}

// The client is that of the sync and the import.
func TestHTTPS(t *testing.T) {
	t.Parallel()
	donor := httptest.NewTLSServer(nil) // has a certificate for example.com
	donor.Close()
	key, err := x509.MarshalPKCS8PrivateKey(donor.TLS.Certificates[0].PrivateKey)
	ct.Check(t, err)
	file := func(kind string, der []byte) string {
		return ct.File(t, "pem", string(pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der})))
	}
	m, certificate := ct.NewMesh(t), file("CERTIFICATE", donor.Certificate().Raw)
	h := m.Join(t, "a", "", "")
	h.Agent.Kill()
	config, err := os.ReadFile(h.Machine.Path("agent.hcl"))
	ct.Check(t, err)
	secure := fmt.Sprintf("consul_api {\n certificate_file = %q\n key_file = %q", certificate, file("PRIVATE KEY", key))
	h.Machine.Write(strings.Replace(string(config), "consul_api {", secure, 1), 0o600, "agent.hcl")
	h.Agent.Start()
	to := consul.Connection{Address: "https://" + h.API, CAFile: certificate, ServerName: "example.com", TokenFile: ct.File(t, "token", m.Token(t, "admin").Secret)}
	node := func() string {
		c, err := to.Transport().Client()
		ct.Check(t, err)
		return fmt.Sprint(c.Agent().NodeName())
	}
	ct.Eventually(t, "a<nil>", node)
	to.ServerName = "other.test"
	has(t, node(), "not other.test")
}
