//go:build integration

package consultest_test

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"strconv"
	"strings"
	"testing"

	"github.com/hashicorp/consul/api"

	ct "github.com/meshd/meshd/tests/interop/consultest"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/consulcmd"
)

// TestHealthRules runs the same steps as TestHealthRulesOfConsul, and then checks what only meshd does.
func TestHealthRules(t *testing.T) {
	t.Parallel()

	m, host, dns := startHealthMesh(t)
	agent := newHealthAgent(t, host.API, dns)
	agent.verifyRules()

	// Mesh routing and service files keep the mesh's rules.
	ct.Eventually(t, "closed=critical", m.Health(t, "closed"))
	host.Define(t, "service \"file\" {\n address = %q\n port = %d\n}", ct.IP(), ct.Port())
	agent.await("file", api.HealthCritical)

	// A redirect can't use another service's upstream.
	upstream := ct.Port()
	agent.put(`service/register {"Name": "caller", "Connect": {"SidecarService": {"Proxy": {"Upstreams": [
		{"DestinationName": "db", "LocalBindAddress": %q, "LocalBindPort": %d}]}}}}`, ct.IP(), upstream)
	agent.put(`service/register {"Name": "guarded", "Check": {"HTTP": "%s?to=http://%s", "Interval": "1s"}}`, agent.app, ct.At(upstream))
	agent.awaitText("/v1/health/checks/guarded", "belongs to another service")

	denied, _ := ct.Call(t, host.API, m.Token(t, "web").Secret, "PUT /v1/agent/maintenance?enable=true")
	has(t, denied, "403")

	agent.put("maintenance?enable=true")
	host.Agent.Kill()
	host.StartAgent()
	agent.await("closed", api.HealthMaint)
	agent.put("maintenance?enable=false")
	agent.await("closed", api.HealthPassing)
}

// TestHealthRulesOfConsul shows that the expectations in verifyRules are Consul's.
func TestHealthRulesOfConsul(t *testing.T) {
	if !check.Full() {
		t.Skip("make interop-consul-health installs Consul and runs this test")
	}

	t.Parallel()

	c := ct.RealConsul(t, consulcmd.Packaged)
	newHealthAgent(t, c.Address, c.DNS).verifyRules()
}

// startHealthMesh starts a mesh with the host c1, and also returns the address of its DNS server.
func startHealthMesh(t *testing.T) (*ct.Mesh, *ct.Host, string) {
	t.Helper()

	m := ct.NewMesh(t)
	m.Apply(policies)

	dns := ct.At(ct.Port())
	token := fmt.Sprintf("default_token_file = %q", ct.File(t, "token", m.Token(t, "admin").Secret))
	host := m.Join(t, "c1", token, fmt.Sprintf("dns {\n addresses = [%q]\n forward = \"off\"\n consul {}\n}", dns), "*")

	return m, host, dns
}

// healthAgent is an agent of meshd or Consul, with applications to check.
type healthAgent struct {
	t              *testing.T
	client         *api.Client
	http, dns      string
	app, secureApp string
}

func newHealthAgent(t *testing.T, httpAddress, dnsAddress string) healthAgent {
	t.Helper()

	handler := http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		query := req.URL.Query()
		hops, _ := strconv.Atoi(query.Get("hops"))
		status, _ := strconv.Atoi(query.Get("status"))

		switch {
		case query.Has("to"):
			http.Redirect(w, req, query.Get("to"), http.StatusFound)
		case hops > 0:
			http.Redirect(w, req, fmt.Sprint("/?hops=", hops-1), http.StatusTemporaryRedirect)
		case status > 0:
			w.WriteHeader(status)
		}
	})

	app, secureApp := httptest.NewServer(handler), httptest.NewTLSServer(handler)
	t.Cleanup(app.Close)
	t.Cleanup(secureApp.Close)

	return healthAgent{t: t, client: ct.SDK(t, httpAddress, ""), http: httpAddress, dns: dnsAddress, app: app.URL, secureApp: secureApp.URL}
}

func (a healthAgent) put(format string, args ...any) {
	a.t.Helper()

	request := "PUT /v1/agent/" + fmt.Sprintf(format, args...)

	got, _ := ct.Call(a.t, a.http, "", request)
	if got != "200 " {
		a.t.Fatalf("%s: %s", request, got)
	}
}

func (a healthAgent) awaitText(path, want string) {
	a.t.Helper()

	ct.Eventually(a.t, want, func() string {
		got := ct.Get(a.http + path)
		if strings.Contains(got, want) {
			return want
		}

		return got
	})
}

// await waits until the health endpoint, its passing filter and DNS all agree with a status.
func (a healthAgent) await(service, status string) {
	a.t.Helper()

	const format = "%s, passing: %t, resolves: %t"

	passing := status == api.HealthPassing
	want := fmt.Sprintf(format, service+"="+status, passing, passing || status == api.HealthWarning)

	ct.Eventually(a.t, want, func() string {
		entries, _, err := a.client.Health().Service(service, "", true, nil)
		if err != nil {
			return err.Error()
		}

		address := ct.Dig(a.dns, service+".service.consul A")

		return fmt.Sprintf(format, healthOf(a.client, service, nil)(), len(entries) == 1, address == ct.IP() || address == "localhost.")
	})
}

func (a healthAgent) verifyRules() {
	a.await("consul", api.HealthPassing)
	a.awaitText("/v1/catalog/services", `"consul"`)
	has(a.t, ct.Dig(a.dns, "consul.service.consul SRV"), ".dc1.consul.")

	a.put("maintenance?enable=true")
	a.awaitText("/v1/health/node/c1", api.NodeMaint)
	a.put("maintenance?enable=false")

	closed := func() string { return fmt.Sprintf(`"Address": %q, "Port": %d`, ct.IP(), ct.Port()) }

	// Each check starts with another status than the expected one, so it must run.
	httpCheck := func(query, initial string) string {
		return fmt.Sprintf(`"Check": {"HTTP": "%s?%s", "Interval": "1s", "TLSSkipVerify": true, "Status": %q}`, a.app, query, initial)
	}

	rows := []struct{ name, fields, want string }{
		{"closed", closed(), "passing"},
		{"portless", `"Port": 0`, "passing"},
		{"loopback", fmt.Sprint(`"Port": `, ct.App(a.t, "")), "passing"},
		{"hostname", fmt.Sprint(`"Address": "localhost.", "Port": `, ct.App(a.t, "")), "passing"},
		{"sidecar", closed() + `, "Connect": {"SidecarService": {"Check": {"TTL": "1h"}}}`, "passing"},
		{"ttl", closed() + `, "Check": {"TTL": "1h", "Status": "warning"}`, "warning"},
		{"same-name", closed() + `, "Check": {"CheckID": "listening", "TTL": "1h"}`, "critical"},
		{"alias", `"Check": {"AliasService": "closed"}`, "passing"},
		{"redirect", httpCheck("to=/login", "critical"), "passing"},
		{"redirect-tls", httpCheck("to="+a.secureApp, "critical"), "passing"},
		{"redirect-busy", httpCheck("to=/?status=429", "critical"), "warning"},
		{"redirect-error", httpCheck("to=/?status=500", "passing"), "critical"},
		{"redirect-nowhere", httpCheck("status=302", "passing"), "critical"},
		{"redirect-chain", httpCheck("hops=9", "critical"), "passing"},
		{"redirect-loop", httpCheck("hops=11", "passing"), "critical"},
	}

	for _, row := range rows {
		a.put(`service/register {"Name": %q, %s}`, row.name, row.fields)
	}

	a.put(`check/register {"Name": "node", "HTTP": "%s?hops=1", "Interval": "1s"}`, a.app)

	for _, row := range rows {
		a.await(row.name, row.want)
	}

	a.awaitText("/v1/agent/services", `"sidecar-sidecar-proxy"`)
	a.put("check/pass/listening")
	a.await("same-name", api.HealthPassing)

	for reason, path := range map[string]string{"kernel": "maintenance", "backup": "service/maintenance/closed"} {
		a.put("%s?enable=true&reason=%s", path, reason)
		a.await("closed", api.HealthMaint)
		a.awaitText("/v1/agent/checks", reason)
		a.awaitText("/v1/health/state/critical", reason)

		a.put("%s?enable=false", path)
		a.await("closed", api.HealthPassing)
	}
}
