//go:build integration

package consultest_test

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/hashicorp/consul/api"

	ct "github.com/meshd/meshd/tests/interop/consultest"
)

func bridgeTo(t *testing.T, c *ct.Consul, rest string) string {
	t.Helper()
	return fmt.Sprintf("catalog \"consul\" {\n address = %q\n token_file = %q\n%s\n}", c.Address, ct.File(t, "token", ct.RootToken), rest)
}

func TestSyncFromConsul(t *testing.T) {
	t.Parallel()
	m, c, local := ct.NewMesh(t), realConsulWithACLs(t), ct.Port()
	_, _, err := c.ConfigEntries().Set(&api.ServiceConfigEntry{Kind: api.ServiceDefaults, Name: "web", Protocol: "http"}, nil)
	ct.Check(t, err)
	ct.Check(t, c.Agent().ServiceRegister(ct.Service(t, "web-secret", "secret")))
	ct.Check(t, c.Agent().ServiceRegister(ct.Service(t, "web", "filtered", "private")))
	bridge := m.Join(t, "bridge", "", bridgeTo(t, c, `import = { check_interval = "1s", exclude = ["*-secret"], filter = "private not in Service.Tags" }`), "*")
	m.Join(t, "a", "", "", "edge").Define(t, "service \"edge\" {\n upstreams = [{ service = \"web\", local_address = %q, local_port = %d }]\n}", ct.IP(), local)
	m.Apply(`intention "edge" "web" { rules = [{ action = "allow", path = "/" }] }`)
	call := func() string { return ct.Get(ct.At(local)) }
	ct.Follow(t, c.Agent(), func() string { return strings.TrimSuffix(call(), "503 Service Unavailable") }, strings.Repeat("long", 50))

	ct.Check(t, c.Agent().ServiceRegister(ct.Service(t, "web", "web-2")))
	ct.Eventually(t, "web-2", call)
	has(t, ct.Get(ct.At(local)+"/admin"), "403")
	ct.Eventually(t, "consul:c1:web-2=passing", m.Health(t, "web"))

	// Without Consul its instances stay, also over a restart of the bridge.
	c.Stop()
	ct.Eventually(t, "true", func() string {
		out, _ := m.Ctl("check")
		return fmt.Sprint(strings.Contains(out, "source consul is not responding"))
	})
	bridge.Agent.Kill()
	bridge.StartAgent()
	kept, _ := ct.Call(t, bridge.API, m.Token(t, "admin").Secret, "GET /v1/agent/services")
	has(t, kept, "consul:c1:web-2")
	ct.Eventually(t, "web-2", call)

	c.Start() // with lower indexes
	ct.Check(t, c.Agent().ServiceRegister(ct.Service(t, "Web_Next", "next")))
	ct.Eventually(t, "consul:c1:next=passing", m.Health(t, "web"))
}

func TestSyncToConsul(t *testing.T) {
	t.Parallel()
	m, c, local := ct.NewMesh(t), realConsulWithACLs(t), ct.Port()
	bridge := m.Join(t, "bridge", "", bridgeTo(t, c, fmt.Sprintf(`export = { address = %q, services = [{ service = "web", local_port = %d }] }`, ct.IP(), local)), "*")
	host := ct.SDK(t, m.Join(t, "a", "", "", "web").API, m.Token(t, "admin").Secret).Agent()
	id, exported := fmt.Sprint("meshd-bridge-", local), healthOf(c.Client, "web", &api.QueryOptions{Filter: `Service.ID != old`})
	m.Apply(`intention "consul" "web" { action = "allow" }`)
	ct.Eventually(t, id+"=critical", exported)
	ct.Follow(t, host, func() string {
		entries, _, err := c.Health().Service("web", "", false, nil)
		if ct.Check(t, err); show(entries) != id+"=passing" {
			return ""
		}
		return ct.Get(fmt.Sprint(entries[0].Service.Address, ":", entries[0].Service.Port))
	})

	// A service on both sides: the export is not imported, and the import keeps no export healthy.
	ct.Check(t, host.ServiceRegister(ct.Service(t, "web", "new")))
	ct.Check(t, c.Agent().ServiceRegister(ct.Service(t, "web", "old")))
	ct.Eventually(t, id+"=passing", exported)
	ct.Eventually(t, "new=passing consul:c1:old=passing", m.Health(t, "web"))
	ct.Check(t, host.EnableServiceMaintenance("new", ""))
	ct.Eventually(t, id+"=critical", exported)
	ct.Check(t, host.DisableServiceMaintenance("new"))
	ct.Check(t, c.Agent().ServiceDeregister(id)) // by accident
	ct.Eventually(t, id+"=passing", exported)
	m.Apply(`intention "consul" "web" { action = "deny" }`)
	ct.Eventually(t, id+"=critical", exported)

	config, err := os.ReadFile(bridge.Machine.Path("agent.hcl"))
	ct.Check(t, err)
	bridge.Agent.Kill()
	bridge.Machine.Write(regexp.MustCompile(`export = .*`).ReplaceAllString(string(config), ""), 0o600, "agent.hcl")
	bridge.StartAgent()
	ct.Eventually(t, "old=passing", healthOf(c.Client, "web", nil))
}

func TestImportFromStandIn(t *testing.T) {
	testImport(t, ct.StandIn(t))
}

func testImport(t *testing.T, c *ct.Consul) { //nolint:thelper // the body of two tests
	m, out := ct.NewMesh(t), t.TempDir()
	allow := func(source, destination string) {
		_, _, err := c.ConfigEntries().Set(&api.ServiceIntentionsConfigEntry{
			Kind: api.ServiceIntentions, Name: destination, Sources: []*api.SourceIntention{{Name: source, Action: api.IntentionActionAllow}},
		}, nil)
		ct.Check(t, err)
	}
	run := func(flag string) string {
		return fmt.Sprint(m.Ctl("import", "consul", "--http-addr", c.Address, flag, out))
	}
	allow("web", "api")
	ct.Check(t, c.Agent().ServiceRegister(&api.AgentServiceRegistration{Name: "api", ID: "api-1", Port: 8080}))
	t.Setenv("CONSUL_HTTP_TOKEN", "")
	has(t, run("--out"), "exit status 5")
	t.Setenv("CONSUL_HTTP_TOKEN", ct.RootToken)
	has(t, run("--out"), "hosts:     1")
	has(t, run("--out"), "exit status 7")
	has(t, run("--verify"), "9 service pairs\n<nil>")
	definition, _ := os.ReadFile(filepath.Join(out, "hosts/c1/services.d/api.yaml"))
	has(t, string(definition), "id: api-1")
	allow("api", "db")
	has(t, strings.Join(strings.Fields(run("--verify")), " "), "exit status 3 SOURCE DESTINATION REQUEST CONSUL MESH api db a connection allow deny")
	has(t, run("--verify"), "authorization decisions differ for 1 of 16")
	c.Stop()
	has(t, run("--verify"), "exit status 6")
}

func TestServersTakeEveryImport(t *testing.T) {
	t.Parallel()
	m := ct.NewMesh(t)
	for _, s := range ct.Samples(t, "../../../cmd/meshctl/consulimport/testdata") {
		files, _, _ := s.Import(t)
		out := t.TempDir()
		args := []string{"import", "consul", "--files", files, "--out", out}
		if policy := s.Facts["default"]; policy != "" {
			args = append(args, "--default-policy", policy)
		}
		m.Import(t, args...)
		if _, err := m.Ctl("apply", "-f", out+"/mesh", "--set", "consul", "--dry-run"); err != nil {
			t.Errorf("%s: %v", s.Name, err)
		}
	}
}
