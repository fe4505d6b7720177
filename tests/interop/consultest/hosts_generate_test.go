//go:build integration

package consultest_test

import (
	"cmp"
	"fmt"
	"math/rand/v2"
	"net"
	"slices"
	"strconv"
	"strings"

	"github.com/hashicorp/consul/api"

	ct "github.com/meshd/meshd/tests/interop/consultest"
)

// nodeAddress is the address of the host in both systems.
const nodeAddress = "127.0.0.1"

// An object is a block in one of Consul's configuration files.
type object = map[string]any

// An importSource is what the importer reads.
type importSource string

const (
	fromFiles importSource = "files"
	fromAPI   importSource = "API"
	fromBoth  importSource = "API and files"
)

// A cluster is a whole Consul datacenter with one host. Its names are unique to its seed.
type cluster struct {
	*scenario
	seed   uint64
	source importSource
	// supported and unsupported are the names of the features that it drew.
	supported, unsupported []string

	workloads []*workload
	callers   []*caller
	// intentions are in addition to the default policy.
	intentions []object
	// settings are the agent's settings other than its services and checks.
	settings object

	// nodeCheck, if set, is the target of the node's check.
	nodeCheck       *workload
	nodeMaintenance bool
}

// A workload is an application and its registration.
type workload struct {
	name, id string
	port     int
	// registration has no checks, and no sidecar. sidecar is nil if there is none, and has no checks or proxy.
	registration, sidecar, proxy object
	// separateProxy registers the sidecar as a service of its own.
	separateProxy bool

	// checks are the kinds of its checks. The last one follows health, and the others pass.
	checks []string
	// checkSettings are added to each check.
	checkSettings object
	health        map[phase]string
	maintenance   map[phase]bool
	// sidecarFails gives the sidecar a critical check of its own.
	sidecarFails bool
	// unaliased omits the check that makes the sidecar follow its service's health.
	unaliased bool
}

// A caller is a workload with an upstream for each of the cluster's services.
type caller struct {
	*workload
	upstreams []object
}

func deniesByDefault(seed uint64) bool { return seed%2 == 0 }

func generateCluster(seed uint64) *cluster {
	c := &cluster{seed: seed, settings: object{}, scenario: &scenario{random: rand.New(rand.NewPCG(seed, 1))}}
	c.protocol = pick(c.scenario, "http", "http", "tcp")
	c.source = pick(c.scenario, fromFiles, fromFiles, fromBoth, fromBoth, fromAPI)

	c.addServices()
	c.addCaller("web")

	for _, f := range supportedFeatures() {
		if c.chance(f.percent) && f.add(c) {
			c.supported = append(c.supported, f.name)
		}
	}
	for _, f := range unsupportedFeatures() {
		if c.chance(f.percent) && f.add(c) {
			c.unsupported = append(c.unsupported, f.name)
		}
	}

	return c
}

func (c *cluster) prefix() string { return fmt.Sprintf("s%d-", c.seed) }

// addServices adds services whose instances have sidecars, and pass their checks.
func (c *cluster) addServices() {
	routed := c.chance(50)
	if routed {
		c.supported = append(c.supported, "routing")
	}

	for i := range pick(c.scenario, 2, 3, 4) {
		name := c.prefix() + pick(c.scenario, "api", "api", "api", "Billing_API") + strconv.Itoa(i)
		if routed {
			c.addService(name)
		} else {
			c.addUnroutedService(name)
		}
	}

	// The routing generator also draws unsupported settings. Here, unsupportedFeatures adds them.
	c.editSubsets(func(subset *api.ServiceResolverSubset) {
		subset.OnlyPassing = false
		subset.Filter = strings.ReplaceAll(subset.Filter, `matches "^v[12]$"`, "== v2")
	})

	for _, instance := range c.instances {
		w := c.addWorkload(instance.service, instance.id)
		w.registration["tags"] = instance.states[imported].tags
		w.registration["meta"] = instance.states[imported].meta
	}
}

func (c *cluster) addUnroutedService(name string) {
	c.services = append(c.services, generatedService{name: name})
	c.entries = append(c.entries, &api.ServiceConfigEntry{Kind: api.ServiceDefaults, Name: name, Protocol: c.protocol})

	for i := range pick(c.scenario, 1, 2, 3) {
		c.instances = append(c.instances, c.instance(name, i))
	}
}

// editSubsets reports whether there are any subsets.
func (c *cluster) editSubsets(edit func(*api.ServiceResolverSubset)) (found bool) {
	for _, entry := range c.entries {
		if resolver, ok := entry.(*api.ServiceResolverConfigEntry); ok {
			for name, subset := range resolver.Subsets {
				edit(&subset)
				resolver.Subsets[name] = subset
				found = true
			}
		}
	}

	return found
}

func newWorkload(name, id string) *workload {
	return &workload{
		name: name, id: id, registration: object{"name": name, "id": id}, sidecar: object{}, proxy: object{},
		health: map[phase]string{imported: api.HealthPassing, changed: api.HealthPassing}, maintenance: map[phase]bool{},
	}
}

func (c *cluster) addWorkload(name, id string) *workload {
	w := newWorkload(name, id)
	w.port = int(ct.Port())
	w.registration["port"] = w.port
	c.workloads = append(c.workloads, w)

	// Without the files, checks are an unsupported feature.
	if c.source != fromAPI && c.chance(85) {
		c.addChecks(w)
	}

	return w
}

func (c *cluster) addChecks(w *workload) {
	w.checks = pick(c.scenario, [][]string{{"http"}, {"http"}, {"http"}, {"tcp"}, {"ttl"}, {"tcp", "http"}, {"tcp", "ttl"}}...)
}

func (c *cluster) addCaller(name string) *caller {
	name = c.prefix() + name
	added := &caller{workload: newWorkload(name, name)}

	for _, service := range c.services {
		upstream := object{"destination_name": service.name, "local_bind_port": int(ct.Port())}
		added.upstreams = append(added.upstreams, upstream)

		if deniesByDefault(c.seed) && !service.virtual {
			c.setIntention(name, service.name, api.IntentionActionAllow)
		}
	}
	c.callers = append(c.callers, added)

	return added
}

func (c *cluster) setIntention(source, destination string, action api.IntentionAction) {
	c.intentions = slices.DeleteFunc(c.intentions, func(i object) bool {
		return i["SourceName"] == source && i["DestinationName"] == destination
	})
	c.intentions = append(c.intentions, object{"SourceName": source, "DestinationName": destination, "Action": action})
}

// someWorkloads edits one random workload that meets a condition, and about half of the others that do. It reports
// whether any workload meets the condition.
func (c *cluster) someWorkloads(condition func(*workload) bool, edit func(*workload)) bool {
	candidates := slices.DeleteFunc(slices.Clone(c.workloads), func(w *workload) bool { return !condition(w) })
	if len(candidates) == 0 {
		return false
	}

	certain := pick(c.scenario, candidates...)
	for _, w := range candidates {
		if w == certain || c.chance(45) {
			edit(w)
		}
	}

	return true
}

func anyWorkload(*workload) bool  { return true }
func hasSidecar(w *workload) bool { return w.sidecar != nil }
func hasChecks(w *workload) bool  { return len(w.checks) > 0 }

// followedCheck returns the kind of the check that follows the workload's health, or "".
func (w *workload) followedCheck() string {
	if len(w.checks) == 0 {
		return ""
	}

	return w.checks[len(w.checks)-1]
}

// checkID returns the ID that Consul gives the workload's nth check.
func (w *workload) checkID(n int) string {
	if len(w.checks) == 1 {
		return "service:" + w.id
	}

	return fmt.Sprint("service:", w.id, ":", n+1)
}

// addresses returns the IP addresses that the application listens on.
func (w *workload) addresses() []string {
	switch {
	case w.registration["address"] != ct.IP():
		return []string{nodeAddress}
	case w.sidecar == nil || w.proxy["local_service_address"] != nil:
		return []string{ct.IP()}
	default:
		return []string{nodeAddress, ct.IP()}
	}
}

func (w *workload) checkDefinitions() (all []object) {
	address := net.JoinHostPort(w.addresses()[0], strconv.Itoa(w.port))

	for _, kind := range w.checks {
		check := map[string]object{
			"http": {"http": "http://" + address + healthPath, "interval": "1s", "timeout": "30s"},
			"tcp":  {"tcp": address, "interval": "1s", "timeout": "30s"},
			"ttl":  {"ttl": "1h"},
		}[kind]
		all = append(all, merged(check, w.checkSettings))
	}

	return all
}

// definitions returns the services in Consul's configuration file. envoy is a listener that stands in for the sidecars.
func (w *workload) definitions(envoy *net.TCPAddr) []object {
	service := merged(w.registration, object{"checks": w.checkDefinitions()})
	if w.sidecar == nil {
		return []object{service}
	}

	// These are Consul's default checks, except that the first one doesn't start critical.
	checks := []object{
		{"name": "Connect Sidecar Listening", "tcp": envoy.String(), "interval": "10s", "status": api.HealthPassing},
		{"name": "Connect Sidecar Aliasing " + w.id, "alias_service": w.id},
	}
	if w.unaliased {
		checks[1] = merged(checks[0], object{"name": "Listening"})
	}
	if w.sidecarFails {
		checks = append(checks, object{"name": "Ready", "ttl": "1h"})
	}
	sidecar := merged(w.sidecar, object{"port": envoy.Port, "checks": checks, "proxy": w.proxy})

	if !w.separateProxy {
		service["connect"] = object{"sidecar_service": sidecar}
		return []object{service}
	}

	// A separate proxy inherits nothing.
	proxy := object{"destination_service_name": w.name, "destination_service_id": w.id, "local_service_port": w.port}
	sidecar["proxy"] = merged(proxy, w.proxy)
	identity := object{
		"kind": api.ServiceKindConnectProxy, "name": w.name + "-sidecar-proxy", "id": w.id + "-sidecar-proxy",
		"tags": w.registration["tags"], "meta": w.registration["meta"],
	}

	return []object{service, merged(identity, sidecar)}
}

// agentConfig returns the host's configuration file.
func (c *cluster) agentConfig(envoy *net.TCPAddr) object {
	var services []object
	for _, w := range c.workloads {
		services = append(services, w.definitions(envoy)...)
	}
	for _, caller := range c.callers {
		caller.proxy["upstreams"] = caller.upstreams
		services = append(services, caller.definitions(envoy)...)
	}

	config := merged(c.settings, object{"node_name": "c1", "datacenter": localDatacenter, "services": services})
	if w := c.nodeCheck; w != nil {
		config["check"] = merged(w.checkDefinitions()[0], object{"id": w.id, "name": w.name})
	}

	return config
}

// applications returns the workloads that listen on a port.
func (c *cluster) applications() []*workload {
	if c.nodeCheck == nil {
		return c.workloads
	}

	return append(slices.Clone(c.workloads), c.nodeCheck)
}

// checkStatuses returns the status that each check of the applications reaches in a phase, by ID.
func (c *cluster) checkStatuses(at phase) map[string]string {
	statuses := map[string]string{}

	for _, w := range c.workloads {
		for n := range w.checks {
			statuses[w.checkID(n)] = api.HealthPassing
		}
		if hasChecks(w) {
			statuses[w.checkID(len(w.checks)-1)] = w.health[at]
		}
	}
	if w := c.nodeCheck; w != nil {
		statuses[w.id] = w.health[at]
	}

	return statuses
}

func (c *cluster) String() string {
	return fmt.Sprintf("seed %d (from %s; %s; unsupported: %s)", c.seed, c.source,
		strings.Join(c.supported, ", "), cmp.Or(strings.Join(c.unsupported, ", "), "none"))
}
