package plan_test

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"net/netip"
	"slices"
	"strings"

	"github.com/meshd/meshd/agent/ondemand"
	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/causes"
	"github.com/meshd/meshd/proxy"
)

func named(name string) catalog.Name { return catalog.Name{Namespace: "default", Name: name} }

// location is where the servers send a copy of an item.
type location struct {
	topic  view.Topic
	prefix string
}

// variable is an item and its possible values. An empty value deletes it.
type variable struct {
	copies []location
	key    string
	values []string
}

// history generates random changes to the inputs of a host that uses every feature of the planner.
type history struct {
	random    *rand.Rand
	variables []variable
	topics    map[view.Topic]map[string][]byte
	// missing is a topic that the servers haven't sent.
	missing  view.Topic
	in       plan.Inputs
	revision uint64
}

func newHistory(seed uint64) *history {
	h := &history{random: rand.New(rand.NewPCG(seed, 0)), topics: map[view.Topic]map[string][]byte{}}
	h.in = plan.Inputs{TrustDomain: "mesh.test", Zone: "a", MeshListen: ":7443"}

	h.declareUpstream("api", "db")
	h.declareUpstream("db", "api")
	h.declareLocal("web")
	h.declareLocal("old")
	h.declareHost()
	h.declarePeer()
	h.changeServices()

	return h
}

func (h *history) declare(copies []location, key string, values ...string) {
	h.variables = append(h.variables, variable{copies, key, values})
	h.write(copies, key, pick(h, values...))
}

func only(topic view.Topic) []location { return []location{{topic: topic}} }

func pick[T any](h *history, values ...T) T { return values[h.random.IntN(len(values))] }

func (h *history) rarely() bool { return h.random.IntN(8) == 0 }

func (h *history) write(copies []location, key, value string) {
	for _, at := range copies {
		items := maps.Collect(maps.All(h.topics[at.topic]))
		items[at.prefix+key] = []byte(value)

		if value == "" {
			delete(items, at.prefix+key)
		}

		h.topics[at.topic] = items
	}
}

func (h *history) declareUpstream(name, other string) {
	prefix := "other/default/" + name + "/"
	copies := []location{{view.Gateway(named("edge")), prefix}}

	for _, caller := range []string{"web", "job"} {
		topic := view.Upstream(named(caller), named(name))
		copies = append(copies, location{topic, ""}, location{view.Upstream(named(caller), named(other)), prefix})
		h.declare(only(topic), "denied", "", "", "", "", `{"reason":"no"}`, `{"observed":{}}`)
	}

	spec := func(fields string) string { return `{"name":"` + name + `",` + fields + `}` }
	subsets := `"subsets":{"primary":{"role":"primary"}}`

	h.declare(copies, "service", spec(`"ports":[{"name":"main","protocol":"http"}]`),
		spec(`"ports":[{"name":"main","protocol":"http","default":true,"upgrade":true},{"name":"admin","protocol":"tcp"}]`),
		spec(`"ports":[{"name":"main","protocol":"grpc","default":true},{"name":"admin","protocol":"udp"}]`))
	h.declare(copies, "policy", "", spec(subsets), spec(subsets+`,"zones":"off","limits":{"requests":9}`),
		spec(`"failover":[{"service":"`+other+`"}]`), spec(`"peer_failover":{"peers":["east"]}`))
	h.declare(copies, "full-policy", "", "", spec(`"subset_rules":[{"name":"primary","tags":["leader"]}]`),
		spec(`"failover_rules":[{"to":[{"service":"`+other+`"}]}]`))
	h.declare(copies, "route", "", spec(`"rules":[{"to":[{"service":"`+other+`"}]}]`), spec(`"rules":[{"name":"all","rate_limit":{"total":"1/m"}}]`))
	h.declare(copies, "roles", "", "", `[{"name":"primary","exclusive":true}]`)
	h.declare(copies, "connections", "", `{"multiplex":false,"aperture":false}`, `{"multiplex":true}`)
	h.declare(copies, "callers", "", `{"count":2}`, `{"count":8,"zones":{"a":0.25}}`)
	h.declare(copies, "absent", "", "", "", "", "{}")
	h.declare(copies, "shift", "", "{}")
	h.declare(copies, "drill", "", "{}")
	h.declare(copies, "route-status", "", "{}")

	for i, key := range []string{"", "/primary", "/n1"} {
		h.declare(only(view.Addresses()), "default/"+name+key, "", fmt.Sprintf(`"240.0.%d.%d"`, len(name), i), `"240.0.9.9"`)
	}

	for _, node := range []string{"n1", "n2", "n3"} {
		instance := func(zone, role string, port int) string {
			return fmt.Sprintf(`{"service":%q,"id":"x","node":%q,"zone":%q,"meta":{"role":%q},"mesh_address":"10.0.0.2:%d",`+
				`"ports":[{"name":"main","port":%[5]d,"default":true},{"name":"admin","port":99}]}`, name, node, zone, role, port)
		}

		tagged := `{"tags":["leader"],` + instance("a", "primary", 81)[1:]

		h.declare(copies, "instance/"+node+"/x",
			instance("a", "primary", 81), tagged, instance("b", "replica", 82), instance("a", "replica", 81))
		h.declare(copies, "status/"+node+"/x", `{"health":"passing"}`, `{"health":"warning"}`, `{"health":"passing","drain":true}`,
			`{"health":"critical","checks":[{"name":"`+causes.ListenCheck+`","health":"critical","code":"stopped"}]}`)
		h.declare(copies, "lease/"+node, "", "{}", `{"lost":true}`, `{"quarantined":"2026-01-01T00:00:00Z"}`)
		h.declare(only(view.Listed()), "node/"+node, "", "", `["10.0.0.1"]`)
		h.declare(only(view.Listed()), "default/"+name+"/"+node+"/x",
			`{"main":["10.0.0.`+node[1:]+`:81"]}`, `{"main":["10.0.0.`+node[1:]+`:82"],"admin":["10.0.1.1:99"],"@net":null}`)
	}
}

func (h *history) declareLocal(name string) {
	access, traffic := only(view.Intentions(named(name))), only(view.Traffic(named(name)))
	spec := func(fields string) string { return `{"name":"` + name + `",` + fields + `}` }

	for _, source := range []string{"api", "*"} {
		start := `{"source":"` + source + `","destination":"` + name + `","action":`
		h.declare(access, source, start+`"deny"}`, start+`"allow","ports":["renamed"]}`, start+`"allow","later":1}`, start+`"deny","mode":"observe"}`)
	}

	h.declare(access, "facts", "", `{"observe_until":"2100-01-01T00:00:00Z"}`)
	h.declare(access, "admission", "", `{"ext_authz":{"service":"api","ports":["renamed"]}}`, `{"tls_origination":{}}`)
	h.declare(traffic, "declared", spec(`"ports":[{"name":"default"}]`), spec(`"ports":[{"name":"renamed"}]`))
	h.declare(traffic, "policy", "", spec(`"deadline":"follow"`), spec(`"rate_limit_service":{"service":"db","domain":"d"}`))
	h.declare(traffic, "route", "", spec(`"rules":[{"name":"all","ports":["renamed"],"rate_limit":{"total":"1/m"}}]`))
	h.declare(traffic, "roles", "", `[{"name":"primary"}]`)
	h.declare(traffic, "connections", "", `{"multiplex":false,"aperture":false}`, `{"multiplex":true}`)

	key, _ := ca.Hash{1}.MarshalText()
	h.declare(traffic, "stale-callers", "", `["`+string(key)+`"]`)
}

func (h *history) declareHost() {
	gateway := `{"name":"edge","listeners":[{"name":"a","protocol":"http","port":88}],"sites":[{"name":"a","hosts":["*"],"service":"api"}]}`

	h.declare(only(view.Gateway(named("edge"))), "spec", gateway, strings.Replace(gateway, "api", "db", 1), strings.Replace(gateway, "88", "80", 1))
	h.declare(only(view.Gateway(named("edge"))), "issuers", "{}")
	h.declare(only(view.Node()), "spec", `{"name":"vm-a"}`, `{"name":"vm-b"}`)
	h.declare(only(view.Node()), "drain", "", `{"close_sessions_within":"1m"}`)
	h.declare(only(view.Addresses()), "ranges", `{"ipv4":"240.0.0.0/4","ipv6":"fd00::/96"}`, `{"ipv4":"240.0.0.0/4","ipv6":"fd01::/96"}`)
	h.declare(only(view.Egress()), "a.test", `{"name":"a.test","service":"old"}`, `{"name":"a.test","service":"old","proxy":"http://p.test:3128"}`)
}

func (h *history) declarePeer() {
	spec := `{"namespace":"default","name":"api","ports":[{"name":"main","protocol":"http"}]}`
	tier := mustMarshal(catalog.TierServing)
	instances := `"instances":[{"node":"far","id":"x","address":"10.1.0.1:7443","tier":` + tier + `,"ports":[{"name":"main","subsets":["primary"]}]}]`
	copies := []location{
		{view.UpstreamOf(named("web"), catalog.Upstream{Service: "east:api"}), ""},
		{view.Upstream(named("web"), named("api")), "peer/east/default/api/"},
	}

	h.declare(copies, "service", spec)
	h.declare(copies, "import", `{"spec":`+spec+`}`, `{"spec":`+spec+`,`+instances+`}`)
	route := `{"trust_domain":"east.test","near":{"service":"default/relay"},"far":{"service":"default/far"}}`
	h.declare(only(view.Peers()), "east", route, strings.Replace(route, "relay", "other", 1))
	h.declare(only(view.Exports(named("relay"))), "default/api", `{"to":["east"]}`, `{"to":["east"],`+instances+`}`)
	h.declare(only(view.Addresses()), "east:default/api", "", `"240.0.8.8"`)
}

// most returns a random selection of most of the values.
func most[T any](h *history, values ...T) []T {
	return slices.DeleteFunc(values, func(T) bool { return h.rarely() })
}

func (h *history) changeServices() {
	web := catalog.Definition{Name: "web", Port: 8080, Upstreams: most(h,
		catalog.Upstream{Service: "api", LocalPort: 1, Limits: catalog.Limits{Requests: pick(h, 0, 5)}},
		catalog.Upstream{Service: "db", LocalPort: 2, Subset: "primary"},
		catalog.Upstream{Service: "db", LocalPort: 3, Instance: pick(h, "n1", "x")},
		catalog.Upstream{Service: "api", LocalPort: 4, Port: "admin", Protocol: catalog.ProtocolUDP},
		catalog.Upstream{Service: "east:api", LocalPort: 5, Subset: pick(h, "", "primary")},
	)}

	h.in.Definitions = most(h,
		web.WithRole(pick(h, "", "primary")),
		catalog.Definition{Name: "web", ID: "two", Port: 8081, Delivery: catalog.Delivery{PreserveCallerAddress: h.rarely()}},
		catalog.Definition{Name: "job", Upstreams: []catalog.Upstream{{Service: "api", LocalPort: pick[uint16](h, 1, 6, 7)}}},
		catalog.Definition{Name: "job", ID: "two", ForwardProxy: &catalog.ForwardProxy{Port: 3128}},
		catalog.Definition{Name: "edge", Gateway: &catalog.GatewayHost{}},
		catalog.Definition{Name: "relay", MeshGateway: &catalog.MeshGateway{}},
	)
}

func (h *history) changeHost() {
	in := &h.in
	ingress := jobIngress("job-1", 0)
	ingress.Wildcard = pick(h, nil, []string{"a"})

	adopted := plan.AdoptedAddress{
		Address: netip.MustParseAddrPort("10.0.0.1:81"), Meshed: plan.Callers{All: h.revision%2 == 0},
		Target: view.ListedPort{InstanceKey: catalog.InstanceKey{Service: named("db"), Node: "n1", ID: "x"}, Port: "main"},
	}
	captured := plan.Captured{Source: named(pick(h, "web", "job")), Port: 15001, Via: []netip.Addr{netip.MustParseAddr("127.0.0.6")}}
	place := pick(h, plan.Place{Ingress: ingress}, plan.Place{Network: "net"}, plan.Place{Workload: &proxy.Workload{Unit: "job"}})

	pick(h,
		h.changeServices,
		func() {
			in.Captured = most(h, captured)
			in.Adopted, in.SwappedPorts = []plan.AdoptedAddress{adopted}, []string{"127.0.0.1:8080"}
		},
		func() { in.Uses = most(h, ondemand.Use{Source: named("job"), Destination: named("db")}) },
		func() { in.Places = map[string]plan.Place{"default/job/job": place} },
		func() { in.Departed = most(h, named("old"), named("web")) },
		func() { in.Offline = !in.Offline },
		func() { in.Zone = pick(h, "", "a", "b") },
		func() { in.Bundle = in.Bundle.Revoke(ca.Hash{byte(h.revision)}) },
		func() { h.missing = pick(h, pick(h, h.variables...).copies...).topic },
	)()
}

func (h *history) changeItem() {
	item := pick(h, h.variables...)

	value := pick(h, item.values...)
	if h.rarely() {
		value = pick(h, "", "", "{")
	}

	copies := item.copies
	if h.rarely() { // callers may see different versions of one service
		copies = []location{pick(h, copies...)}
	}

	h.write(copies, item.key, value)
}

// next makes up to three changes, and returns the new inputs.
func (h *history) next() plan.Inputs {
	for range h.random.IntN(4) {
		if h.rarely() {
			h.changeHost()
		} else {
			h.changeItem()
		}
	}

	topics := maps.Clone(h.topics)
	delete(topics, h.missing)

	h.revision++
	h.in.View = view.NewSnapshot(catalog.Position{Generation: "g", Revision: h.revision}, topics)
	h.in.Listing = h.in.View.Listing(h.in.Listing)

	return h.in
}
