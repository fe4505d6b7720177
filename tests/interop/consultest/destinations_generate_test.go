//go:build integration

package consultest_test

import (
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"net/http"
	"strings"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/tests/testutil/check"
)

const (
	servicesPerSeed = 6
	localDatacenter = "dc1"
)

// A scenario is the Consul configuration that one seed generates. Its names are unique to the seed.
type scenario struct {
	caller    string
	protocol  string
	services  []generatedService
	instances []generatedInstance
	// entries are in an order that Consul accepts: each refers only to its own service and to earlier ones.
	entries []api.ConfigEntry

	random *rand.Rand
}

type generatedService struct {
	name    string
	subsets []string
	routed  bool
	virtual bool // it has no instances
}

// A phase is a point in a migration at which the two systems are compared.
type phase string

const (
	// imported is the state that the importer reads. All instances are passing, because Consul's catalog has no check
	// definitions to import.
	imported phase = "imported"
	// changed is the state after each instance has registered again, with other tags, metadata and health.
	changed phase = "changed"
)

type generatedInstance struct {
	service, id string
	states      map[phase]instanceState
}

type instanceState struct {
	tags   []string
	meta   map[string]string
	health string
	// sidecarTags, if set, replace the tags that the sidecar inherits. Consul's subsets select sidecars.
	sidecarTags []string
}

func generateScenario(seed uint64) *scenario {
	s := &scenario{caller: fmt.Sprintf("s%d-caller", seed), protocol: "http", random: rand.New(rand.NewPCG(seed, 0))}
	if seed%4 == 0 {
		s.protocol = "tcp"
	}

	for i := range servicesPerSeed {
		s.addService(fmt.Sprintf("s%d-%c", seed, 'a'+i))
	}

	return s
}

func (s *scenario) chance(percent int) bool { return s.random.IntN(100) < percent }

func pick[T any](s *scenario, choices ...T) T { return choices[s.random.IntN(len(choices))] }

func (s *scenario) addService(name string) {
	service := generatedService{name: name, routed: s.protocol == "http" && s.chance(40)}
	service.virtual = len(s.services) > 0 && s.chance(30)

	if !service.virtual {
		service.subsets = []string{"blue", "green", "red"}[:pick(s, 0, 1, 2, 3, 3)]
		for i := range pick(s, 1, 2, 3, 4) {
			s.instances = append(s.instances, s.instance(name, i))
		}
	}

	s.entries = append(s.entries, &api.ServiceConfigEntry{Kind: api.ServiceDefaults, Name: name, Protocol: s.protocol})

	if len(service.subsets) > 0 || s.chance(80) {
		s.entries = append(s.entries, s.resolver(service))
	}
	if s.protocol == "http" && s.chance(55) {
		s.entries = append(s.entries, s.splitter(service))
	}
	if service.routed {
		s.entries = append(s.entries, s.router(service))
	}

	s.services = append(s.services, service)
}

func (s *scenario) instance(service string, number int) generatedInstance {
	before := s.instanceState(imported)
	if s.chance(10) {
		before.sidecarTags = []string{pick(s, "primary", "canary")}
	}

	after := s.instanceState(changed)
	after.health = pick(s, api.HealthPassing, api.HealthPassing, api.HealthWarning, api.HealthCritical)

	return generatedInstance{
		service: service, id: fmt.Sprint(service, "-", number),
		states: map[phase]instanceState{imported: before, changed: after},
	}
}

func (s *scenario) instanceState(at phase) instanceState {
	state := instanceState{health: api.HealthPassing, meta: map[string]string{"phase": string(at)}}

	for _, tag := range []string{pick(s, "primary", "primary", "primary", "Primary"), "canary"} {
		if s.chance(55) {
			state.tags = append(state.tags, tag)
		}
	}
	if s.chance(80) {
		state.meta["version"] = pick(s, "v1", "v1", "v2", "v2", "")
	}

	return state
}

func (s *scenario) filter(depth int) string {
	switch {
	case depth > 0 && s.chance(25):
		return fmt.Sprintf("(%s) %s (%s)", s.filter(depth-1), pick(s, "and", "or"), s.filter(depth-1))
	case depth > 0 && s.chance(10):
		return fmt.Sprintf("not (%s)", s.filter(depth-1))
	case s.chance(70):
		return pick(s,
			`primary in Service.Tags`, `Service.Tags contains "canary"`, `"canary" not in Service.Tags`,
			`Service.Meta.version == v1`, `Service.Meta["version"] == "v2"`, `Service.Meta.version != v1`,
		)
	default:
		return pick(s,
			`unused in Service.Tags`, `Service.Tags is empty`, `Service.Tags is not empty`,
			`version in Service.Meta`, `version not in Service.Meta`,
			`Service.Meta.version == ""`, `Service.Meta.version != ""`, `Service.Meta.version matches "^v[12]$"`,
		)
	}
}

// target returns own or an earlier service, and sometimes one of its subsets.
func (s *scenario) target(own generatedService) (service, subset string) {
	to := own
	if len(s.services) > 0 && (own.virtual || s.chance(55)) {
		to = pick(s, s.services...)
	}
	if len(to.subsets) > 0 && s.chance(55) {
		subset = pick(s, to.subsets...)
	}

	return to.name, subset
}

// shortTarget is like target, but sometimes omits the name of own, as users do.
func (s *scenario) shortTarget(own generatedService) (service, subset string) {
	service, subset = s.target(own)
	if service == own.name && subset != "" && s.chance(70) {
		service = ""
	}

	return service, subset
}

func (s *scenario) resolver(own generatedService) api.ConfigEntry {
	resolver := &api.ServiceResolverConfigEntry{
		Kind: api.ServiceResolver, Name: own.name,
		Subsets: map[string]api.ServiceResolverSubset{}, Failover: map[string]api.ServiceResolverFailover{},
	}

	for _, name := range own.subsets {
		subset := api.ServiceResolverSubset{OnlyPassing: s.chance(25)}
		if s.chance(90) {
			subset.Filter = s.filter(2)
		}
		resolver.Subsets[name] = subset
	}
	if len(own.subsets) > 0 && s.chance(50) {
		resolver.DefaultSubset = pick(s, own.subsets...)
	}

	if s.chance(15) || own.virtual && s.chance(60) {
		service, subset := s.target(own)
		resolver.Redirect = &api.ServiceResolverRedirect{Service: service, ServiceSubset: subset}
		if s.chance(15) {
			resolver.Redirect.Datacenter = localDatacenter
		}

		return resolver
	}

	for _, from := range append([]string{"*"}, own.subsets...) {
		if s.chance(45) {
			service, subset := s.shortTarget(own)
			failover := api.ServiceResolverFailover{Service: service, ServiceSubset: subset}
			if s.chance(15) {
				failover.Datacenters = []string{localDatacenter}
			}
			resolver.Failover[from] = failover
			resolver.ConnectTimeout = check.Timeout // a busy machine must not cause a failover
		}
	}

	return resolver
}

func (s *scenario) splitter(own generatedService) api.ConfigEntry {
	splitter := &api.ServiceSplitterConfigEntry{Kind: api.ServiceSplitter, Name: own.name}
	weights := [][]float32{{100}, {100, 0}, {50, 50}, {90, 10}, {12.5, 87.5}, {33.33, 33.33, 33.34}, {20, 0, 80}}
	indexes := map[[2]string]int{} // Consul rejects a target that is listed twice

	for _, weight := range pick(s, weights...) {
		service, subset := s.target(own)
		key := [2]string{service, subset}

		if _, listed := indexes[key]; !listed {
			if service == own.name && s.chance(70) {
				service = ""
			}
			indexes[key] = len(splitter.Splits)
			splitter.Splits = append(splitter.Splits, api.ServiceSplit{Service: service, ServiceSubset: subset})
		}
		splitter.Splits[indexes[key]].Weight += weight
	}

	return splitter
}

func (s *scenario) router(own generatedService) api.ConfigEntry {
	router := &api.ServiceRouterConfigEntry{Kind: api.ServiceRouter, Name: own.name}

	for range pick(s, 1, 2, 3) {
		var route api.ServiceRoute
		if s.chance(95) {
			route.Match = &api.ServiceRouteMatch{HTTP: s.match()}
		}
		if s.chance(95) {
			service, subset := s.shortTarget(own)
			route.Destination = &api.ServiceRouteDestination{Service: service, ServiceSubset: subset}
		}
		router.Routes = append(router.Routes, route)
	}

	return router
}

func (s *scenario) match() *api.ServiceRouteHTTPMatch {
	match := pick(s, []api.ServiceRouteHTTPMatch{
		{PathPrefix: "/"}, {PathPrefix: "/api"}, {PathPrefix: "/api/"}, {PathExact: "/api"}, {PathRegex: "/api/v[0-9]"},
	}...)

	switch s.random.IntN(6) {
	case 0:
		match.Methods = []string{http.MethodPost}
	case 1:
		match.Header = []api.ServiceRouteHTTPMatchHeader{{Name: groupHeader, Exact: "beta"}}
	case 2:
		match.QueryParam = []api.ServiceRouteHTTPMatchQueryParam{{Name: "debug", Exact: "1"}}
	}

	return &match
}

const groupHeader = "x-group"

// A probe is a request whose destinations are compared.
type probe struct {
	method, path, query string
	// group is the value of groupHeader, if any.
	group string
}

// HeaderValue implements intentions.HeaderLookup.
func (p probe) HeaderValue(name string, index int) ([]byte, bool) {
	return []byte(p.group), name == groupHeader && index == 0 && p.group != ""
}

// probes returns requests that meet and miss each condition that a router can have.
func (service generatedService) probes() []probe {
	if !service.routed {
		return []probe{{method: http.MethodGet, path: "/"}}
	}

	return []probe{
		{method: http.MethodGet, path: "/"},
		{method: http.MethodGet, path: "/apiary"},
		{method: http.MethodGet, path: "/api/v1/users", query: "debug=0", group: "alpha"},
		{method: http.MethodPost, path: "/api", query: "debug=1", group: "beta"},
		{method: http.MethodPost, path: "/api/v1", query: "debug=1", group: "beta"},
	}
}

// describe lists the config entries and the instances, for the log of a failed test.
func (s *scenario) describe(at phase) string {
	var text strings.Builder

	for _, entry := range s.entries {
		if entry.GetKind() != api.ServiceDefaults {
			fmt.Fprintf(&text, "\n%s", check.Must(json.Marshal(entry)))
		}
	}
	for _, instance := range s.instances {
		fmt.Fprintf(&text, "\n%s: %+v", instance.id, instance.states[at])
	}

	return text.String()
}
