package consulimport

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/platform/consul"
)

// trafficSpecs indexes services, service policies and routes by service.
type trafficSpecs map[catalog.Name]traffic.Specs

func indexTraffic(specs []any) trafficSpecs {
	index := trafficSpecs{}
	for _, spec := range specs {
		named, ok := spec.(interface{ Ref() catalog.Name })
		if !ok {
			continue
		}
		own := index[named.Ref()]
		switch s := spec.(type) {
		case catalog.Service:
			own.Service = s
		case traffic.ServicePolicy:
			own.Policy = s
		case traffic.Route:
			own.Route = s
		default:
			continue
		}
		index[named.Ref()] = own
	}
	return index
}

// router returns the router that the source's proxy would use.
func (index trafficSpecs) router(service catalog.Name) (*traffic.Router, error) {
	lookup := func(name catalog.Name) traffic.Specs { return index[name] }
	plan := traffic.NewPlan(catalog.Name{}, service, catalog.DefaultPort, lookup)
	return traffic.Compile(service, catalog.DefaultPort, plan)
}

// An outcomeComparison follows calls to the instances that receive them: through the model on Consul's side, and
// through the proxy's own routing and authorization code on the mesh's.
type outcomeComparison struct {
	*comparison
	model *consulModel
	specs trafficSpecs
	files map[catalog.InstanceKey]catalog.Definition

	// unknown collects the calls that couldn't be followed.
	unknown []Unknown

	// These memoize the methods with similar names.
	populations map[catalog.Name][]*member
	inConsul    map[chainTarget][]*member
	inMesh      map[traffic.Target][]*member
}

// compareOutcomes adds the outcomes that differ, and the unknowns, to v.
func (r *Result) compareOutcomes(base *comparison, sources *partition, specs []any, accepted acceptance, v *Verdict) error {
	c := &outcomeComparison{
		comparison: base, model: r.model, specs: indexTraffic(specs),
		files:       map[catalog.InstanceKey]catalog.Definition{},
		populations: map[catalog.Name][]*member{},
		inConsul:    map[chainTarget][]*member{},
		inMesh:      map[traffic.Target][]*member{},
	}
	for node, definitions := range r.Definitions {
		for _, d := range definitions {
			c.files[catalog.InstanceKey{Service: d.Ref(), Node: node, ID: d.InstanceID()}] = d
		}
	}

	c.unknown = append(r.compareHealth(c.files), r.compareNodeChecks()...)
	missing := c.missingUpstreams()
	v.Outcomes = []OutcomeDifference{}
	for _, name := range c.names {
		if len(missing[name]) == 0 && c.isDirect(name) {
			continue
		}
		called := c.calledName(name)
		called.groupCallers(sources)
		named := called.namedSources()
		for source := range missing[name] {
			named[source] = true
		}

		different := maps.Collect(maps.All(missing[name]))
		weights := sources.representatives(named)
		for _, source := range sortedNames(weights) {
			d, err := called.compare(source)
			if err != nil {
				return fmt.Errorf("compare the calls to %s: %w", name.Short(), err)
			}
			evidence := different[source].evidence
			if d != nil {
				different[source], evidence = *d, slices.Concat(evidence, d.evidence)
			}
			if len(evidence) == 0 {
				continue
			}
			difference := sources.group(source, name, named).difference("outcome", evidence,
				"they reach other instances, or succeed on only one side",
				"correct the route, service_policy, intentions or service files, or import again")
			difference.Unsafe = different[source].unsafe

			if v.record(difference, accepted) {
				v.DifferentOutcomes += weights[source]
			} else {
				delete(different, source)
			}
		}
		// One name can differ for thousands of callers, which must not crowd the other names out of the list.
		for source, d := range expand(sources, named, different, min(maxCallers, maxDifferences-len(v.Outcomes))) {
			d.Source = source
			v.Outcomes = append(v.Outcomes, d)
		}
		for _, d := range called.remoteDifferences {
			c.unknown = append(c.unknown, unknownOf("service "+name.Short(), "", d))
		}
	}
	c.unknown = append(c.unknown, r.notedDifferences()...)
	c.unknown = append(c.unknown, c.limitDifferences()...)
	v.Unknowns = c.unknowns(specs)
	return nil
}

// isDirect reports whether both systems send all of a service's calls to the same instances of that service. Its
// authorization decisions then determine the outcomes.
func (c *outcomeComparison) isDirect(name catalog.Name) bool {
	_, resolved := c.model.resolvers[name]
	routed := len(c.model.routers[name])+len(c.model.splitters[name])+len(c.specs[name].Route.Rules) > 0
	if resolved || routed || c.specs[name].Policy.Name != "" {
		return false
	}
	theirs := c.consulInstances(chainTarget{service: name})
	return !slices.ContainsFunc(c.mesh.ports[name], func(port string) bool {
		return !slices.Equal(theirs, c.meshInstances(traffic.Target{Service: name, Port: port}))
	})
}

// missingUpstreams returns, by destination and source, the sidecars' upstreams that the service files lack.
func (c *outcomeComparison) missingUpstreams() map[catalog.Name]map[catalog.Name]OutcomeDifference {
	missing := map[catalog.Name]map[catalog.Name]OutcomeDifference{}
	for source, members := range c.model.members {
		for _, instance := range members {
			for _, theirs := range instance.upstreams {
				kept := slices.ContainsFunc(c.files[instance.key].Upstreams, func(u catalog.Upstream) bool {
					return u.LocalPort == theirs.LocalPort && u.Ref() == theirs.Ref() && u.Peer() == theirs.Peer() &&
						u.Subset+u.Instance == ""
				})
				if kept || !instance.needsFile {
					continue
				}
				put(missing, theirs.Ref(), source, OutcomeDifference{
					Destination: theirs.Ref(), Port: c.specs[theirs.Ref()].PortName(""),
					Consul:   Outcome{{Percent: 100, Result: HasUpstream, Service: source, Instances: []string{instance.label}}},
					Mesh:     Outcome{{Percent: 100, Result: NoUpstream}},
					evidence: append(missing[theirs.Ref()][source].evidence, fmt.Sprintln(instance.label, theirs.LocalPort)),
				})
			}
		}
	}
	return missing
}

func (c *outcomeComparison) population(service catalog.Name, keep func(*member) bool) []*member {
	if c.populations[service] == nil {
		c.populations[service] = c.model.population(service)
	}
	return slices.DeleteFunc(slices.Clone(c.populations[service]), func(m *member) bool { return !keep(m) })
}

func (c *outcomeComparison) consulInstances(to chainTarget) []*member {
	if _, known := c.inConsul[to]; !known {
		c.inConsul[to] = c.population(to.service, func(m *member) bool { return c.model.selects(to, m) })
	}
	return c.inConsul[to]
}

func (c *outcomeComparison) meshInstances(to traffic.Target) []*member {
	if instances, known := c.inMesh[to]; known {
		return instances
	}
	subsets := c.specs[to.Service].Membership(to.Port)
	c.inMesh[to] = c.population(to.Service, func(m *member) bool {
		instance, serves := catalog.Instance{Tags: m.tags, Meta: m.meta}, m.hasPort
		if m.needsFile {
			file := c.files[m.key]
			instance = file.Instance(m.key.Node, "")
			_, serves = file.Service().Port(to.Port)
		}
		return serves && subsets.Has(instance, to.Subset)
	})
	return c.inMesh[to]
}

// A scenario says which instances are healthy.
type scenario struct {
	// examples adds the instances that could register later.
	examples bool
	down     map[*member]bool
	// failed names the targets that down belongs to.
	failed []string
}

func (s scenario) isDown(m *member) bool { return s.down[m] || m.example && !s.examples }

func (s scenario) healthy(instances []*member) []*member {
	return slices.DeleteFunc(slices.Clone(instances), s.isDown)
}

// scenarios returns today's catalog, the catalog with example instances, and each step of each leg's failover.
func (c *outcomeComparison) scenarios(legs []leg) []scenario {
	without := func(s scenario, to chainTarget) scenario {
		s.down = maps.Collect(maps.All(s.down))
		for _, instance := range c.consulInstances(to) {
			s.down[instance] = true
		}
		s.failed = append(slices.Clip(s.failed), strings.TrimPrefix(to.subset+"."+to.service.Short(), "."))
		return s
	}
	full := scenario{examples: true}
	all, everyLeg := []scenario{{}, full}, full
	for _, leg := range legs {
		s := full
		for _, to := range leg.targets {
			s = without(s, to)
			all = append(all, s)
		}
		everyLeg = without(everyLeg, leg.targets[0])
	}
	if len(legs) > 1 {
		all = append(all, everyLeg)
	}
	return all
}

// A calledName holds the parts of a comparison that all callers of one name share.
type calledName struct {
	*outcomeComparison
	name   catalog.Name
	routes []modelRoute
	// legs and cases have an element for each route.
	legs  [][]leg
	cases [][]scenario
	// services are the name itself, and those that either system can send its calls to.
	services []catalog.Name
	reaches  map[catalog.Name]bool
	// sources groups the callers. naming has the services whose own intentions single out each caller, sorted.
	sources *partition
	naming  map[catalog.Name][]catalog.Name
	// classRules memoizes servicesWithRules.
	classRules map[int][]catalog.Name
	probes     probeCache
	// results has the difference, or nil, for each kind of caller. See caller.kind.
	results map[string]*OutcomeDifference

	remoteTargets []string
	// remoteDifferences are the ways in which the calls leave the mesh differently.
	remoteDifferences []consul.Difference
}

func (c *outcomeComparison) calledName(name catalog.Name) *calledName {
	called := &calledName{
		outcomeComparison: c, name: name, routes: c.model.routes(name), results: map[string]*OutcomeDifference{},
	}
	services := map[catalog.Name]bool{name: true}
	for _, route := range called.routes {
		legs := c.model.legs(route.to)
		called.legs = append(called.legs, legs)
		called.cases = append(called.cases, c.scenarios(legs))
		for _, leg := range legs {
			for _, to := range leg.targets {
				services[to.service] = true
				if to.remote {
					called.remoteTargets = append(called.remoteTargets, to.subset+"."+to.service.String())
				}
			}
		}
	}
	for _, other := range slices.Concat(c.specs[name].Route.Others(), c.specs[name].Policy.Others()) {
		services[other] = true
	}
	for _, remote := range c.specs[name].Route.Imports() {
		services[remote.Service] = true
	}
	called.services, called.reaches = sortedNames(services), services
	called.remoteTargets = distinct(called.remoteTargets)
	called.remoteDifferences = called.comparePeerFailover()
	return called
}

// groupCallers prepares the name for compare.
func (n *calledName) groupCallers(sources *partition) {
	n.sources, n.probes = sources, newProbeCache()
	n.naming, n.classRules = map[catalog.Name][]catalog.Name{}, map[int][]catalog.Name{}

	for _, service := range n.services {
		for source := range sources.named[service] {
			n.naming[source] = append(n.naming[source], service)
		}
	}
}

// namedSources returns the callers that the route, or an intention for one of the services, singles out.
func (n *calledName) namedSources() map[catalog.Name]bool {
	named := map[catalog.Name]bool{}
	for source := range n.naming {
		named[source] = true
	}
	for _, source := range routeSources(n.specs[n.name].Route) {
		named[source] = true
	}
	return named
}

// routeSources returns the callers and patterns that a route's rules match on.
func routeSources(route traffic.Route) (sources []catalog.Name) {
	for _, rule := range route.Rules {
		for _, source := range rule.Match.Sources {
			if key, err := intentions.ParseKey(source, "*"); err == nil {
				sources = append(sources, pairOf(key).source)
			}
		}
	}
	return sources
}
