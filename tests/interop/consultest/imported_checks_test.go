//go:build integration

package consultest_test

import (
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/cmd/meshctl/consulimport"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/platform/consul"
	ct "github.com/meshd/meshd/tests/interop/consultest"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/consulcmd"
)

// TestImportedChecks runs one configuration on a real Consul, and its import on meshd, with the same expectations.
func TestImportedChecks(t *testing.T) {
	t.Parallel()

	t.Run("consul", func(t *testing.T) {
		t.Parallel()

		config := filepath.Join(t.TempDir(), "services.json")
		c := ct.NewRealConsul(t, consulcmd.Packaged, "-enable-local-script-checks", "-config-file", config)
		s := newCheckScenario(t, c.Address, c.DNS)
		ct.Check(t, os.Rename(s.configFile(), config))

		c.Start()
		s.verify()
	})

	t.Run("meshd", func(t *testing.T) {
		t.Parallel()

		m, host, dns := startHealthMesh(t)
		s := newCheckScenario(t, host.API, dns)

		in := check.Must(consulimport.ReadFiles(s.configFile()))
		in.DefaultPolicy = intentions.Allow

		var documents []string

		result := check.Must(consulimport.Translate(in))

		for _, d := range result.Definitions["c1"] {
			documents = append(documents, string(check.Must(manifest.YAML(d))))
		}

		for _, c := range result.NodeChecks["c1"] {
			documents = append(documents, string(check.Must(manifest.Resource{Kind: manifest.NodeCheckKind, Value: c}.YAML())))
		}

		ownUser := fmt.Sprintf(`user: "%d"`, os.Getuid())
		imported := strings.ReplaceAll(strings.Join(documents, "---\n"), "user: consul", ownUser)
		host.Machine.Write(imported, 0o600, "services.d", "imported.yaml")

		upstream := ct.Port()
		host.Define(t, `
			service "plain" {
				checks    = [{ name = "plain", http = "%[1]s?hops=1", interval = "1s" }]
				upstreams = [{ service = "db", local_address = %[2]q, local_port = %[3]d }]
			}
			service "guarded" {
				checks = [{ name = "guarded", http = "%[1]s?to=http://%[2]s:%[3]d", interval = "1s", follow_redirects = true }]
			}`, s.app, ct.IP(), upstream)

		s.verify()

		// Other files keep their meaning, and the mesh keeps its guards and its own health rules.
		s.awaitText("/v1/health/checks/plain", "does not follow redirects")
		s.awaitText("/v1/health/checks/guarded", "belongs to another service")
		ct.Eventually(t, "unchecked=critical", m.Health(t, "unchecked"))

		denied, _ := ct.Call(t, host.API, m.Token(t, "web").Secret, "PUT /v1/agent/check/fail/disk")
		has(t, denied, "403")
	})
}

// A checkScenario is a set of services with the statuses that they must reach.
type checkScenario struct {
	healthAgent
	services []checkedService
	// runs receives a channel for each run of the check with thresholds, which waits for a status code from it.
	runs chan chan int
}

type checkedService struct{ name, fields, want string }

func newCheckScenario(t *testing.T, address, dns string) *checkScenario {
	t.Helper()

	s := &checkScenario{healthAgent: newHealthAgent(t, address, dns), runs: make(chan chan int)}
	app := httptest.NewServer(s)
	t.Cleanup(app.Close)

	// Each check starts with another status than the expected one, so it must run.
	row := func(name, want, format string, args ...any) checkedService {
		initial := api.HealthCritical
		if want == initial {
			initial = api.HealthPassing
		}

		fields := fmt.Sprintf(`"check": {"interval": "1s", "status": %q, %s}`, initial, fmt.Sprintf(format, args...))

		return checkedService{name, fields, want}
	}

	closed := ct.Port()
	appAddress := app.Listener.Addr().String()

	s.services = []checkedService{
		row("redirect", "passing", `"http": "%s?hops=9"`, s.app),
		row("redirect-loop", "critical", `"http": "%s?hops=11"`, s.app),
		row("redirect-error", "critical", `"http": "%s?to=/?status=500"`, s.app),
		row("redirect-tls", "passing", `"http": "%s?to=%s", "tls_skip_verify": true`, s.app, s.secureApp),
		row("redirect-untrusted", "critical", `"http": "%s?to=%s"`, s.app, s.secureApp),
		row("busy", "warning", `"http": "%s?status=429"`, s.app),
		row("timeout", "critical", `"http": "%s/hang", "timeout": "100ms"`, app.URL),
		row("tls", "passing", `"http": %q, "tls_skip_verify": true`, s.secureApp),
		row("untrusted", "critical", `"http": %q`, s.secureApp),
		row("no-host", "passing", `"http": %q`, strings.Replace(s.app, "127.0.0.1", "", 1)),
		row("malformed", "critical", `"http": %q`, appAddress),
		row("request", "passing", `"http": "http://u:p@%s/request", "method": "POST", "body": "ping",
			"header": {"Host": ["shop"], "X-Team": ["a", "b"]}`, appAddress),
		row("tcp", "passing", `"tcp": %q`, appAddress),
		row("tcp-closed", "critical", `"tcp": %q`, ct.At(closed)),
		row("two-kinds", "passing", `"http": %q, "tcp": %q`, s.app, ct.At(closed)),
		row("exit-0", "passing", `"args": ["/bin/sh", "-c", "exit 0"]`),
		row("exit-1", "warning", `"args": ["/bin/sh", "-c", "exit 1"]`),
		row("exit-2", "critical", `"args": ["/bin/sh", "-c", "exit 2"]`),
		row("script-timeout", "critical", `"args": ["/bin/sleep", "5"], "timeout": "100ms"`),
		{"initial", fmt.Sprintf(`"check": {"http": "%s/hang", "interval": "1s", "timeout": "1h", "status": "warning"}`, app.URL), "warning"},
		{"thresholds", fmt.Sprintf(`"check": {"http": "%s/step", "interval": "1s", "timeout": "1h",
			"success_before_passing": 2, "failures_before_critical": 2}`, app.URL), "critical"},
		{"ttl", `"check": {"ttl": "1h"}, "checks": [{"ttl": "1h", "status": "passing"}]`, "critical"},
		{"ttl-expired", `"check": {"ttl": "1s", "status": "passing"}`, "critical"},
		{"same-id", `"checks": [{"id": "x", "ttl": "1h"}, {"id": "x", "ttl": "1h", "status": "warning"}]`, "warning"},
		{"alias", `"check": {"alias_service": "busy"}`, "warning"},
		{"unchecked", fmt.Sprintf(`"port": %d`, ct.Port()), "passing"},
		{"Order_Service", fmt.Sprintf(`"address": %q, "port": %d`, ct.IP(), closed), "passing"},
	}

	return s
}

func (s *checkScenario) ServeHTTP(w http.ResponseWriter, req *http.Request) {
	var runs chan chan int // nil for /hang

	switch req.URL.Path {
	case "/request":
		body, _ := io.ReadAll(req.Body)
		user, password, _ := req.BasicAuth()

		got := fmt.Sprintln(req.Method, req.Host, req.Header["X-Team"], user, password, string(body), req.UserAgent())
		if got != "POST shop [a b] u p ping Consul Health Check\n" {
			w.WriteHeader(http.StatusBadRequest)
		}

		return
	case "/step":
		runs = s.runs
	}

	status := make(chan int)

	for {
		select {
		case runs <- status:
			runs = nil
		case code := <-status:
			w.WriteHeader(code)
			return
		case <-s.t.Context().Done():
			return
		}
	}
}

func (s *checkScenario) configFile() string {
	var services []string
	for _, service := range s.services {
		services = append(services, fmt.Sprintf(`{"name": %q, %s}`, service.name, service.fields))
	}

	return ct.File(s.t, "services.json", fmt.Sprintf(`{
		"node_name": "c1", "services": [%s], "check": {"name": "disk", "ttl": "1h", "status": "passing"}
	}`, strings.Join(services, ",")))
}

func (s *checkScenario) verify() {
	for _, service := range s.services {
		s.await(service.name, service.want)
	}

	s.put("check/pass/service:ttl:2")
	s.await("ttl", api.HealthPassing)
	s.awaitText("/v1/agent/checks", `"service:ttl:2"`)
	s.awaitText("/v1/health/checks/ttl", `"service:ttl:2"`)
	s.awaitText("/v1/agent/health/service/id/unchecked?format=text", api.HealthPassing)

	// A node check also covers a service that registers itself.
	ct.Check(s.t, s.client.Agent().ServiceRegister(&api.AgentServiceRegistration{Name: "dynamic"}))
	s.await("dynamic", api.HealthPassing)
	s.awaitText("/v1/agent/checks", `"disk"`)

	s.put("check/fail/disk")
	s.await("dynamic", api.HealthCritical)
	s.await("unchecked", api.HealthCritical)
	s.await("ttl", api.HealthCritical)
	s.put("check/pass/disk")
	s.await("unchecked", api.HealthPassing)

	s.verifyThresholds()
	s.verifyListing()
}

func (s *checkScenario) verifyThresholds() {
	var got []string

	run := s.nextRun()

	for _, code := range []int{200, 500, 500, 200, 200} {
		run <- code
		run = s.nextRun() // the next run starts after the result is recorded

		got = append(got, check.Must(s.client.Agent().Checks())["service:thresholds"].Status)
	}

	has(s.t, strings.Join(got, " "), "passing passing critical critical passing")
}

func (s *checkScenario) nextRun() chan int {
	select {
	case run := <-s.runs:
		return run
	case <-time.After(time.Minute):
		s.t.Fatal("the check with thresholds didn't run")
		return nil
	}
}

func (s *checkScenario) verifyListing() {
	s.awaitText("/v1/catalog/services", `"Order_Service"`)

	entries, _, err := s.client.Catalog().Service("Order_Service", "", nil)
	ct.Check(s.t, err)

	entry := entries[0]
	has(s.t, entry.ServiceName, "Order_Service")

	for _, tag := range []string{"lan_ipv4", "wan_ipv4"} {
		has(s.t, entry.TaggedAddresses[tag], ct.IP())
		has(s.t, entry.ServiceTaggedAddresses[tag].Address, ct.IP())
	}
}

// TestLiveImportReportsQueries also checks that a service whose check is lost keeps the mesh's health rules.
func TestLiveImportReportsQueries(t *testing.T) {
	t.Parallel()

	root := realConsulWithACLs(t)
	ct.Check(t, root.Agent().ServiceRegister(ct.Service(t, "checked", "checked")))
	ct.Check(t, root.Agent().ServiceRegister(&api.AgentServiceRegistration{Name: "unchecked"}))
	ct.Eventually(t, "unchecked=passing", healthOf(root.Client, "unchecked", nil))

	created, _ := ct.Call(t, root.Address, ct.RootToken, `POST /v1/query {"Name": "near", "Service": {"Service": "db"}}`)
	has(t, created, "200 ")

	policy, _, err := root.ACL().PolicyCreate(&api.ACLPolicy{Name: "reader", Rules: `
		agent_prefix "" { policy = "read" }
		node_prefix "" { policy = "read" }
		service_prefix "" { policy = "read" }`}, nil)
	ct.Check(t, err)

	reader, _, err := root.ACL().TokenCreate(&api.ACLToken{Policies: []*api.ACLLink{{ID: policy.ID}}}, nil)
	ct.Check(t, err)

	for token, seesAll := range map[string]bool{ct.RootToken: true, reader.SecretID: false} {
		from := consul.Connection{Address: root.Address, TokenFile: ct.File(t, "token", token)}
		result := check.Must(consulimport.Translate(check.Must(consulimport.Fetch(t.Context(), from))))

		notes := fmt.Sprint(result.Notes)
		if strings.Contains(notes, `query "near" for service "db"`) != seesAll || strings.Contains(notes, "may not list") == seesAll {
			t.Errorf("management token: %t, notes: %s", seesAll, notes)
		}

		consulHealth := map[string]bool{}
		for _, d := range result.Definitions["c1"] {
			consulHealth[d.Name] = d.ConsulHealth
		}

		has(t, fmt.Sprint(consulHealth), "map[checked:false unchecked:true]")
	}
}
