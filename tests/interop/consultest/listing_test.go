//go:build integration

package consultest_test

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/cmd/meshctl/consulimport"
	"github.com/meshd/meshd/internal/platform/consul"
	ct "github.com/meshd/meshd/tests/interop/consultest"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/consulcmd"
	"github.com/meshd/meshd/tests/testutil/meshtest"
)

// lookupSite is where a client looks up services: a Consul agent, or a host of a mesh.
type lookupSite struct{ api, dns, token string }

// startFederatedConsul starts a datacenter's only server, and returns its WAN address.
func startFederatedConsul(t *testing.T, datacenter, node, join string, moreFlags ...string) (site lookupSite, wan string) {
	t.Helper()

	program := consulcmd.Require(t, consulcmd.Packaged)
	http, dns, serfWAN := ct.Port(), ct.Port(), ct.Port()
	config := fmt.Sprintf(`
		log_level = "warn"
		datacenter = %q
		primary_datacenter = "dc1"
		retry_interval_wan = "200ms"
		ports { http = %d, grpc = -1, dns = %d, server = %d, serf_lan = %d, serf_wan = %d }
	`, datacenter, http, dns, ct.Port(), ct.Port(), serfWAN)

	flags := []string{"-dev", "-node", node, "-bind", ct.IP(), "-client", ct.IP(), "-hcl", config}
	if join != "" {
		flags = append(flags, "-retry-join-wan", join)
	}
	ct.Start(t, program.Path, program.AgentArgs(append(flags, moreFlags...)...)...)

	return lookupSite{api: ct.At(http), dns: ct.At(dns)}, ct.At(serfWAN)
}

// joinForLookups starts a host with DNS, whose token has the given policy.
func joinForLookups(t *testing.T, m *ct.Mesh, name, inAPI, policy string) lookupSite {
	t.Helper()

	token, dns := m.Token(t, policy).Secret, ct.At(ct.Port())
	config := fmt.Sprintf("dns {\n addresses = [%q]\n forward = \"off\"\n consul { token_file = %q }\n}", dns, ct.File(t, "token", token))

	return lookupSite{api: m.Join(t, name, inAPI, config, "*").API, dns: dns, token: token}
}

func peerMeshes(t *testing.T, dc1, dc2 *ct.Mesh) {
	t.Helper()

	token := dc2.Meshctl("peer", "token", "dc1")
	dc1.Meshctl("peer", "join", "dc2", "--token-file", ct.File(t, "peering", token))
}

// ask summarizes the response to "NAME TYPE" or to a path. It keeps the fields that clients use.
func (s lookupSite) ask(t *testing.T, question string) string {
	t.Helper()

	if !strings.HasPrefix(question, "/") {
		return ct.Dig(s.dns, question)
	}

	response, _ := ct.Call(t, s.api, s.token, "GET "+question)
	status, body, _ := strings.Cut(response, " ")
	if status != "200" {
		return strings.TrimSpace(response)
	}

	var rows []string

	switch {
	case strings.HasPrefix(question, "/v1/health/service/"):
		for _, e := range decode[[]*api.ServiceEntry](t, body) {
			service := e.Service
			rows = append(rows, fmt.Sprintln(e.Node.Node, e.Node.Address, e.Node.Datacenter, service.ID, service.Service, service.Address,
				service.Port, service.Tags, service.Meta, service.Weights, service.TaggedAddresses, e.Checks.AggregatedStatus()))
		}
	case strings.HasPrefix(question, "/v1/catalog/service/"):
		for _, e := range decode[[]*api.CatalogService](t, body) {
			rows = append(rows, fmt.Sprintln(e.Node, e.Address, e.Datacenter, e.ServiceID, e.ServiceAddress, e.ServicePort, e.ServiceTags, e.ServiceMeta))
		}
	case strings.HasPrefix(question, "/v1/catalog/services"):
		for name, tags := range decode[map[string][]string](t, body) {
			if name != "consul" {
				rows = append(rows, fmt.Sprintln(name, slices.Sorted(slices.Values(tags))))
			}
		}
	case strings.HasPrefix(question, "/v1/catalog/nodes"):
		for _, node := range decode[[]*api.Node](t, body) {
			rows = append(rows, fmt.Sprintln(node.Node, node.Address, node.Datacenter))
		}
	case strings.HasPrefix(question, "/v1/health/"):
		for _, c := range decode[api.HealthChecks](t, body) {
			rows = append(rows, fmt.Sprintln(c.Node, c.CheckID, c.ServiceName, c.Status))
		}
	default:
		return fmt.Sprint(decode[any](t, body))
	}

	slices.Sort(rows)

	return strings.Join(rows, "")
}

func decode[T any](t *testing.T, body string) (value T) {
	t.Helper()
	ct.Check(t, json.Unmarshal([]byte(body), &value))

	return value
}

// becomes waits for a response that contains want. An empty want requires an empty response.
func (s lookupSite) becomes(t *testing.T, question, want string) {
	t.Helper()

	check.Within(t, check.Timeout, question, func() string {
		if got := s.ask(t, question); !strings.Contains(got, want) || want == "" && got != "" {
			return fmt.Sprintf("got %q, want %q", got, want)
		}
		return ""
	})
}

func (s lookupSite) register(t *testing.T, services ...*api.AgentServiceRegistration) *api.Agent {
	t.Helper()

	agent := ct.SDK(t, s.api, s.token).Agent()
	for _, service := range services {
		check.Retry(t, "register", func() error { return agent.ServiceRegister(service) })
	}

	return agent
}

func listedService(name, id, address string, port int, tags ...string) *api.AgentServiceRegistration {
	return &api.AgentServiceRegistration{
		Name: name, ID: id, Address: address, Port: port, Tags: tags, Meta: map[string]string{"owner": id},
		Check: &api.AgentServiceCheck{TTL: "1h", Status: api.HealthPassing},
	}
}

const listingPeer = `peer "dc2" {
	datacenter    = true
	listed_ranges = [%s]
}`

func TestListingsMatchConsul(t *testing.T) {
	t.Parallel()

	consul1, wan := startFederatedConsul(t, "dc1", "a", "")
	consul2, _ := startFederatedConsul(t, "dc2", "b", wan)

	dc1, dc2 := ct.NewMesh(t), ct.StartMesh(t, meshtest.Config{TrustDomain: "dc2.test"})
	peerMeshes(t, dc1, dc2)
	dc1.Apply(fmt.Sprintf(listingPeer, `"127.0.0.0/8"`))
	dc2.Apply(`export "*" { list_to = ["dc1"] }`)
	mesh1 := joinForLookups(t, dc1, "a", `datacenter = "dc1"`, "admin")
	mesh2 := joinForLookups(t, dc2, "b", `datacenter = "dc2"`, "admin")

	sick := listedService("api", "api-3", "127.2.0.3", 8003, "v1")
	sick.Check.Status = api.HealthCritical

	var remoteAgents []*api.Agent
	for _, site := range []lookupSite{consul2, mesh2} {
		remoteAgents = append(remoteAgents, site.register(t, sick, listedService("db", "db", "", 5432),
			listedService("api", "api-1", "127.2.0.1", 8001, "v1", "Primary"), listedService("api", "api-2", "127.2.0.2", 8002, "v2")))
	}
	for _, site := range []lookupSite{consul1, mesh1} {
		site.register(t, listedService("api", "local", "127.1.0.1", 7001), listedService("web", "web", "127.1.0.2", 7002))
		site.becomes(t, "api.service.dc2.consul A", "127.2.0.1, 127.2.0.2")
		site.becomes(t, "db.service.dc2.consul A", ct.IP())
		site.becomes(t, "web.service.consul A", "127.1.0.2")
	}

	for _, question := range []string{
		"api.service.consul A", "api.service.dc1.consul SRV", "api.service.dc2.consul A", "api.service.dc2.consul SRV",
		"primary.api.service.DC2.consul A", "v9.api.service.dc2.consul A", "_api._v2.service.dc2.consul SRV", "_api._tcp.dc2.consul SRV",
		"db.service.dc2.consul SRV", "b.node.dc2.consul A", "a.node.dc2.consul A", "7f020001.addr.dc2.consul A",
		"web.service.dc2.consul A", "api.service.dc2.consul AAAA", "api.service.dc9.consul A",
		"/v1/catalog/datacenters", "/v1/catalog/datacenters?dc=dc2", "/v1/catalog/services?dc=dc2", "/v1/catalog/nodes?dc=dc2",
		"/v1/catalog/service/api?dc=dc2", "/v1/catalog/service/api?dc=dc2&tag=v1", "/v1/catalog/service/web?dc=dc2",
		"/v1/catalog/service/api?dc=dc2&filter=ServiceMeta.owner==%22api-2%22",
		"/v1/health/service/api?dc=dc2", "/v1/health/service/api?dc=dc2&passing&stale", "/v1/health/service/db?dc=dc2&consistent",
		"/v1/health/service/api?dc=dc2&filter=v2+in+Service.Tags", "/v1/health/service/api?dc=dc1",
		"/v1/health/checks/api?dc=dc2", "/v1/health/node/b?dc=dc2", "/v1/health/state/critical?dc=dc2",
		"/v1/health/service/api?dc=dc9",
	} {
		want := consul1.ask(t, question)
		t.Logf("%s: %q", question, want)
		check.Within(t, 5*time.Second, question, func() string { return cmp.Diff(want, mesh1.ask(t, question)) })
	}

	for _, datacenter := range []string{"dc2", "dc9"} {
		compareEndpoints(t, consul1, mesh1, datacenter)
	}

	for i, site := range []lookupSite{consul1, mesh1} {
		health := ct.SDK(t, site.api, site.token).Health()

		_, before, err := health.Service("api", "", true, &api.QueryOptions{Datacenter: "dc2"})
		ct.Check(t, err)

		_, idle, err := health.Service("api", "", true, &api.QueryOptions{Datacenter: "dc2", WaitIndex: before.LastIndex, WaitTime: time.Second})
		if ct.Check(t, err); idle.LastIndex != before.LastIndex {
			t.Errorf("%s: the index moved from %d to %d without a change", site.api, before.LastIndex, idle.LastIndex)
		}

		result := make(chan string, 1)
		go func() {
			entries, _, err := health.Service("api", "", true, &api.QueryOptions{Datacenter: "dc2", WaitIndex: idle.LastIndex})
			result <- fmt.Sprint(show(entries), " ", err)
		}()
		ct.Check(t, remoteAgents[i].ServiceDeregister("api-1"))

		if got := <-result; got != "api-2=passing <nil>" {
			t.Errorf("%s: the blocking query returned %s", site.api, got)
		}
	}
}

// compareEndpoints sends the requests of a client that adds a datacenter to each of them, and compares the statuses.
func compareEndpoints(t *testing.T, reference, mesh lookupSite, datacenter string) {
	t.Helper()

	for _, request := range []string{
		`PUT /v1/agent/service/register? {"Name": "report", "Port": 80, "Check": {"TTL": "1h"}}`,
		`PUT /v1/agent/check/register? {"Name": "disk", "ServiceID": "report", "TTL": "1h"}`,
		"PUT /v1/agent/check/fail/disk?", "PUT /v1/agent/check/warn/disk?", "PUT /v1/agent/check/pass/disk?",
		`PUT /v1/agent/check/update/service:report? {"Status": "passing"}`,
		"GET /?", "GET /v1/catalog/datacenters?", "GET /v1/status/leader?", "GET /v1/status/peers?",
		"GET /v1/agent/self?", "GET /v1/agent/members?", "GET /v1/agent/services?", "GET /v1/agent/checks?",
		"GET /v1/agent/service/report?", "GET /v1/agent/health/service/id/report?", "GET /v1/agent/health/service/name/report?",
		"GET /v1/agent/connect/ca/roots?",
		"POST /v1/agent/connect/authorize? {}",
		"PUT /v1/agent/service/maintenance/report?enable=false", "PUT /v1/agent/maintenance?enable=false",
		"PUT /v1/agent/check/deregister/disk?", "PUT /v1/agent/service/deregister/report?",
	} {
		request = strings.Replace(request, "?", "?dc="+datacenter+"&", 1)

		want, _ := ct.Call(t, reference.api, reference.token, request)
		if got, _ := ct.Call(t, mesh.api, mesh.token, request); got[:3] != want[:3] {
			t.Errorf("%s: got %.100s, want %.100s", request, got, want)
		}
	}
}

func TestImportOfTranslatedAddresses(t *testing.T) {
	t.Parallel()

	near, wan := startFederatedConsul(t, "dc1", "a", "", "-hcl", "translate_wan_addrs = true")
	far, _ := startFederatedConsul(t, "dc2", "b", wan)

	check.Retry(t, "register", func() error {
		_, err := ct.SDK(t, far.api, "").Catalog().Register(&api.CatalogRegistration{
			Node: "vm", Address: "10.9.0.2", TaggedAddresses: map[string]string{"lan": "10.9.0.2", "wan": "198.51.100.2"},
			Service: &api.AgentService{Service: "api", Port: 80},
		}, nil)
		return err
	})

	db := listedService("db", "db", "10.8.0.1", 5432)
	db.TaggedAddresses = map[string]api.ServiceAddress{"wan": {Address: "203.0.113.1", Port: 15432}}
	far.register(t, db)

	near.becomes(t, "/v1/catalog/nodes?dc=dc2", "vm 198.51.100.2")
	near.becomes(t, "/v1/health/service/db?dc=dc2", " 15432 ")

	in := check.Must(consulimport.Fetch(t.Context(), consul.Connection{Address: near.api}))
	ranges := check.Must(consulimport.Translate(in)).Peers[0].ListedRanges

	// The third range is that of the server.
	if len(ranges) != 3 || ranges[0] != "10.8.0.0/24" || ranges[1] != "10.9.0.0/24" {
		t.Errorf("got the ranges %v, want the LAN ones", ranges)
	}
}

func TestListingLimits(t *testing.T) {
	t.Parallel()

	dc1, dc2 := ct.NewMesh(t), ct.StartMesh(t, meshtest.Config{TrustDomain: "dc2.test"})
	peerMeshes(t, dc1, dc2)
	dc1.Apply(`policy "api" {
		rules = [{ kinds = ["service", "instance"], namespace = "default", name = "api", verbs = ["read"] }]
	}`)
	dc2.Apply(`
		export "api" { list_to = ["dc1"] }
		export "db" { list_to = ["dc1"] }
		export "called" { to = ["dc1"] }`)
	here, narrow := joinForLookups(t, dc1, "a", "", "admin"), joinForLookups(t, dc1, "c", "", "api")
	there := joinForLookups(t, dc2, "b", "", "admin")

	tagged := listedService("api", "api-1", "127.2.0.1", 8001)
	tagged.TaggedAddresses = map[string]api.ServiceAddress{"wan": {Address: "127.9.0.1", Port: 80}}
	there.register(t, tagged, listedService("api", "api-2", "127.3.0.1", 8002), listedService("api", "api-3", "localhost", 8003),
		listedService("db", "db", "127.2.0.5", 5432), listedService("called", "called", "127.2.0.6", 80))

	t.Log("a peer mesh isn't a datacenter unless it is declared")
	here.becomes(t, "/v1/health/service/api?dc=dc2", "500 No path to datacenter")
	here.becomes(t, "api.service.dc2.consul A", "NXDOMAIN")

	t.Log("only addresses in the ranges are served")
	dc1.Apply(fmt.Sprintf(listingPeer, `"127.2.0.0/16"`))
	here.becomes(t, "api.service.dc2.consul A", "127.2.0.1")
	here.becomes(t, "b.node.dc2.consul A", "NXDOMAIN")
	for _, path := range []string{"health/service/api", "catalog/service/api", "catalog/nodes", "catalog/node/b"} {
		response, _ := ct.Call(t, here.api, here.token, "GET /v1/"+path+"?dc=dc2")
		for _, address := range []string{"127.3.0.1", "127.9.0.1", "localhost", ct.IP()} {
			if strings.Contains(response, address) {
				t.Errorf("%s has %s: %s", path, address, response)
			}
		}
	}
	dc1.AwaitOutput("listed_ranges", "peers")
	check.Eventually(t, "check names the setting", func() bool {
		out, _ := dc1.Ctl("check")
		return strings.Contains(out, "listed_ranges")
	})
	dc1.Apply(fmt.Sprintf(listingPeer, `"127.0.0.0/8"`))
	here.becomes(t, "api.service.dc2.consul A", "127.2.0.1, 127.3.0.1")

	t.Log("listings and exports are independent")
	here.becomes(t, "/v1/health/service/called?dc=dc2", "")
	dc1.AwaitOutput("dc2:called", "services")
	if services := dc1.Meshctl("services"); strings.Contains(services, "dc2:api") {
		t.Errorf("a listed service can be called:\n%s", services)
	}

	t.Log("permissions apply")
	here.becomes(t, "db.service.dc2.consul A", "127.2.0.5")
	narrow.becomes(t, "api.service.dc2.consul A", "127.2.0.1")
	narrow.becomes(t, "db.service.dc2.consul A", "NXDOMAIN")
	narrow.becomes(t, "b.node.dc2.consul A", "NXDOMAIN")
	here.becomes(t, "b.node.dc2.consul A", ct.IP())
	dc1.Apply(`policy "api" {
		rules = [{ kinds = ["service", "instance"], namespace = "default", name = "db", verbs = ["read"] }]
	}`)
	narrow.becomes(t, "db.service.dc2.consul A", "127.2.0.5")
	narrow.becomes(t, "api.service.dc2.consul A", "NXDOMAIN")

	t.Log("writes to another datacenter never act locally")
	response, _ := ct.Call(t, here.api, here.token, `PUT /v1/config?dc=dc2 {"Kind": "ingress-gateway", "Name": "stray"}`)
	has(t, response, "500 No path to datacenter")

	t.Log("a peer mesh takes the default name")
	here.register(t, listedService("web", "web", "127.1.0.2", 80))
	there.register(t, listedService("web", "web", "", 81))
	dc1.Apply(`export "web" { list_to = ["dc2"] }`)
	dc2.Apply(strings.Replace(fmt.Sprintf(listingPeer, `"127.0.0.0/8"`), "dc2", "dc1", 1))
	there.becomes(t, "web.service.dc1.consul A", "127.1.0.2")
	there.becomes(t, "/v1/catalog/service/web?dc=dc1", "127.1.0.2")
	there.becomes(t, "web.service.consul SRV", "81 b.node.consul.")

	t.Log("a listing can be withdrawn")
	dc2.Apply(`export "db" { to = ["dc1"] }`)
	here.becomes(t, "db.service.dc2.consul A", "NXDOMAIN")

	t.Log("an unreachable datacenter fails lookups")
	dc2.Server.Kill()
	here.becomes(t, "api.service.dc2.consul A", "SERVFAIL")
	here.becomes(t, "/v1/health/service/api?dc=dc2&stale", "500 Remote DC has no server currently reachable")
	here.becomes(t, "/v1/status/leader?dc=dc2", "500 Remote DC has no server currently reachable")

	t.Log("it stays in the list of datacenters, also without this mesh's servers")
	here.becomes(t, "/v1/catalog/datacenters", "[dc1 dc2]")
	dc1.Server.Kill()
	here.becomes(t, "/v1/health/service/api?dc=dc2&stale", "500 No cluster leader")
	here.becomes(t, "/v1/catalog/datacenters", "[dc1 dc2]")
	here.becomes(t, "api.service.dc2.consul A", "SERVFAIL")
}

func TestListingOfBridgedServices(t *testing.T) {
	t.Parallel()

	consul := ct.RealConsul(t, consulcmd.Packaged)
	service := ct.Service(t, "api", "api-1", "v1")
	service.Meta = map[string]string{"owner": "billing"}
	ct.Check(t, consul.Agent().ServiceRegister(service))

	dc1, dc2 := ct.NewMesh(t), ct.StartMesh(t, meshtest.Config{TrustDomain: "dc2.test"})
	peerMeshes(t, dc1, dc2)
	dc1.Apply(fmt.Sprintf(listingPeer, `"127.0.0.0/8"`))
	dc2.Apply(`export "*" { list_to = ["dc1"] }`)
	dc2.Join(t, "bridge", "", fmt.Sprintf("catalog {\n consul {\n address = %q\n import { services = [\"api\"] }\n }\n}", consul.Address), "*")

	here := joinForLookups(t, dc1, "a", "", "admin")
	here.becomes(t, "/v1/health/service/api?dc=dc2&passing", fmt.Sprintf("api 127.0.0.1 %d [v1] map[owner:billing]", service.Port))
	here.becomes(t, "v1.api.service.dc2.consul SRV", fmt.Sprintf("%d 7f000001.addr.dc2.consul.", service.Port))
	ct.Check(t, consul.Agent().UpdateTTL("service:api-1", "", api.HealthCritical))
	here.becomes(t, "api.service.dc2.consul A", "NXDOMAIN")
}
