//go:build integration

package kv_test

import (
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/nomadrig"
)

func (c *cluster) put(key, value string) {
	c.T.Helper()
	check.Must(c.root.KV().Put(&api.KVPair{Key: key, Value: []byte(value)}, nil))
}

// templateJob renders a key and the nodes in the mesh.
const templateJob = `job "web" {
  group "web" {
    task "app" {
      driver = "raw_exec"
      config {
        command = "sleep"
        args    = ["3600"]
      }
      consul {}
      template {
        data        = "{{ key \"web/color\" }} on {{ range nodes }}{{ .Node }}{{ end }}."
        destination = "local/config"
        change_mode = "noop"
      }
    }
  }
}`

func TestNomadTemplates(t *testing.T) {
	c := newCluster(t)
	c.Must("meshctl apply -f %s", c.Write(nomadrig.LoginRule, 0o600, "login.hcl"))
	c.token("web", `key_prefix "web/" { policy = "read" }`)
	acl := c.root.ACL()
	_, _, err := acl.RoleCreate(&api.ACLRole{Name: "web", Policies: []*api.ACLLink{{Name: "web"}}}, nil)
	check.NoError(t, err)
	_, _, err = acl.AuthMethodCreate(&api.ACLAuthMethod{Name: "nomad-workloads", Type: "jwt", Config: map[string]any{
		"JWKSURL": "http://" + c.Address + ":4646/.well-known/jwks.json", "JWTSupportedAlgs": []string{"RS256"},
		"BoundAudiences": []string{"consul.io"}, "ClaimMappings": map[string]string{"nomad_job_id": "job"},
	}}, nil)
	check.NoError(t, err)
	_, _, err = acl.BindingRuleCreate(&api.ACLBindingRule{AuthMethod: "nomad-workloads", BindType: api.BindingRuleBindTypeRole, BindName: "${value.job}"}, nil)
	check.NoError(t, err)
	c.put("web/color", "blue")
	c.put("bank/pin", "1234")

	h := c.host("one", "nomad {}")
	h.ConsulTokenFile = h.Path("mesh.token")
	c.RawExecClient(h)
	c.Submit(templateJob)
	const task = "/run/n.*/alloc/*/app"
	h.WaitFor("blue on one.", "cat "+task+"/local/config")
	h.WaitFor("Permission denied", `curl -s -H "X-Consul-Token: $(cat `+task+`/secrets/consul_token)" 127.0.0.1:8500/v1/kv/bank/pin`)
	restartAgent(h)
	c.put("web/color", "green")
	h.WaitFor("green on one.", "cat "+task+"/local/config")

	logins := fmt.Sprintf("echo [$(curl -s -H 'X-Consul-Token: %s' %s:8500/v1/acl/tokens?authmethod=nomad-workloads | grep -o AccessorID)]", rootToken, c.servers[0].Address)
	c.WaitFor("[AccessorID]", logins)
	c.Must("nomad job stop -detach web")
	c.WaitFor("[]", logins)
}

func TestTraefik(t *testing.T) {
	c := newCluster(t)
	h := c.host("edge", "")
	h.Start("app", "app", "serve", "-name", "shop")
	c.put("traefik/http/routers/shop/rule", "PathPrefix(`/`)")
	c.put("traefik/http/routers/shop/service", "shop")
	c.put("traefik/http/services/shop/loadbalancer/servers/0/url", "http://127.0.0.1:8080")
	h.Start("traefik", check.Must(nomadrig.Program("traefik")), "--global.checknewversion=false", "--entrypoints.web.address=127.0.0.1:8000",
		"--providers.consul.endpoints=127.0.0.1:8500", "--providers.consul.token="+c.token("traefik", `key_prefix "traefik" { policy = "read" }`))
	h.WaitFor("shop", "curl -s 127.0.0.1:8000")
	c.put("traefik/http/routers/shop/rule", "PathPrefix(`/other`)")
	h.WaitFor("404 page not found", "curl -s 127.0.0.1:8000")
}

// startPatroni runs a member that keeps its state in Consul, and registers its role through the same client.
func startPatroni(h *nomadrig.Host, token string) {
	h.T.Helper()
	initdb := check.Must(filepath.Glob("/usr/lib/postgresql/*/bin/initdb"))
	if len(initdb) == 0 {
		h.T.Fatal("PostgreSQL is not installed")
	}
	dir := h.Must("mktemp -d /run/pg.XXXX")
	h.Must("cp %s %s && chown -R postgres %[2]s", h.Write(fmt.Sprintf(`
scope: db
name: %[1]s
consul: { host: "127.0.0.1:8500", token: %[2]q, register_service: true, service_check_interval: 1s }
restapi: { listen: "0.0.0.0:8008", connect_address: "%[3]s:8008" }
bootstrap:
  dcs: { ttl: 30, loop_wait: 2, retry_timeout: 10 }
postgresql:
  listen: 0.0.0.0:5432
  connect_address: %[3]s:5432
  data_dir: %[4]s/data
  pgpass: %[4]s/pgpass
  bin_dir: %[5]s
  parameters: { unix_socket_directories: %[4]s }
  pg_hba: [local all all trust, host all all all trust, host replication all all trust]
  authentication: { superuser: { username: postgres }, replication: { username: replicator, password: test } }
`, h.Name, token, h.Address, dir, filepath.Dir(initdb[len(initdb)-1])), 0o600, "patroni.yml"), dir)
	h.Start("patroni", "setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups", "env", "-C", dir, "HOME="+dir, "patroni", "patroni.yml")
}

func TestPatroniFailover(t *testing.T) {
	if out, err := exec.Command("/usr/bin/python3", "-c", "import patroni.dcs.consul").CombinedOutput(); err != nil {
		t.Fatalf("install patroni and python3-consul: %s", out)
	}
	c := newCluster(t)
	one, two := c.host("db-1", ""), c.host("db-2", "")
	token := c.meshToken() + ":" + c.token("patroni", `key_prefix "service/db" { policy = "write" } session_prefix "db-" { policy = "write" }`)
	query := func(sql string) string { return fmt.Sprintf("psql -h 127.0.0.1 -U postgres -Atc %q", sql) }
	const primary = `echo [$(curl -s '127.0.0.1:8500/v1/health/service/db?tag=primary&passing' | grep -o '"Node":"db-."' | sort -u)]`
	startPatroni(one, token)
	two.WaitFor(`["Node":"db-1"]`, primary)
	startPatroni(two, token)
	one.Must("%s", query("CREATE TABLE orders AS SELECT 'first' AS name"))
	two.WaitFor("first", query("SELECT name FROM orders"))
	two.WaitFor("200", "curl -s -o /dev/null -w '%{http_code}' 127.0.0.1:8008/replica")

	restartAgent(one)
	one.WaitFor("INSERT 0 1", query("INSERT INTO orders VALUES ('second')"))
	two.WaitFor("second", query("SELECT name FROM orders"))

	powerOff(one)
	t.Logf("the replica accepts writes after %s", check.Within(t, 2*check.Timeout, "db-2 is promoted", func() string {
		if got := two.Output(query("INSERT INTO orders VALUES ('third')")); !strings.Contains(got, "INSERT 0 1") {
			return got
		}
		return ""
	}))
	two.WaitFor(`["Node":"db-2"]`, primary)
	one.WaitFor("demot", "cat patroni.log")
}
