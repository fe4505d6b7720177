package dataplane

import (
	"maps"
	"slices"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/listdiff"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/internal/appdial"
)

// scheduleService recompiles all inbound routes of a local service.
func (c *compiler) scheduleService(name catalog.Name) { c.schedule(name, nil) }

// enterService makes a local service the unit being compiled. It returns false if the service's routes are unchanged.
func (c *compiler) enterService(name catalog.Name) bool {
	c.current = c.dirty[name]
	return c.current != nil
}

// updateServices recompiles the inbound routes of the local services that a plan affects.
func (c *compiler) updateServices() error {
	s, before := c.s, c.before

	if err := c.updatePolicies(); err != nil {
		return err
	}

	s.swappedPorts = c.plane.swap.UsablePorts(&s.config)
	if !slices.Equal(s.swappedPorts, before.swappedPorts) {
		c.invalidate(swappedPortsInput{})
	}

	s.inbounds, s.apps = maps.Clone(s.inbounds), maps.Clone(s.apps)

	removed, added := changedEntries(c, before.config.Inbounds, s.config.Inbounds, func(in *proxy.Inbound) string { return in.ServerName })
	for _, in := range slices.Concat(removed, added) {
		c.scheduleService(flow.Service(in.Service))
		delete(s.inbounds, in.ServerName)
	}

	for name, d := range before.departures {
		c.scheduleService(d.route.destination)
		delete(s.inbounds, name)
	}

	c.updateEgress()
	c.spend(workPerUnit * len(c.dirty))
	c.compileInbounds()
	c.compileDepartures(removed)
	s.consulRoutes = compileConsulRoutes(s)

	for name, in := range c.inbounds {
		c.enterService(in.destination)

		if err := c.compileAdmission(name, in); err != nil {
			return err
		}

		// Egress rules, rate limiters and filters are each configured as one set for the whole host.
		if in.Egress || len(in.traffic.RateLimits) > 0 || len(s.policy(in.destination).spec.Admission.For(in.Port).Filters) > 0 {
			c.use(everyPlanInput{})
		}
	}

	return nil
}

func (c *compiler) updatePolicies() error {
	s, before := c.s, c.before

	removed, added := changedEntries(c, before.config.Policies, s.config.Policies, func(p *proxy.Policy) string { return p.Service.String() })
	if len(removed)+len(added) > 0 {
		s.policies = maps.Clone(s.policies)
	}

	for _, spec := range removed {
		c.scheduleService(spec.Service)
		delete(s.policies, spec.Service)
	}

	for _, spec := range added {
		c.scheduleService(spec.Service)

		if old := before.policies[spec.Service]; old != nil && before.config.TrustDomain == s.config.TrustDomain && listdiff.Equal(&old.spec, spec) {
			s.policies[spec.Service] = old
			continue
		}

		c.spend(len(spec.Intentions))

		compiled, err := spec.Compile(s.config.TrustDomain)
		if err != nil {
			return err
		}

		s.policies[spec.Service] = &policy{spec: *spec, compiled: compiled}
	}

	return nil
}

// compileInbounds compiles the plan's own inbounds of the scheduled services.
func (c *compiler) compileInbounds() {
	config := &c.s.config
	byService := map[spiffe.ID][]*inboundRoute{}

	for i := range config.Inbounds {
		if in := &config.Inbounds[i]; c.enterService(flow.Service(in.Service)) {
			route := c.compileInbound(*in)
			byService[in.Service] = append(byService[in.Service], route)
			c.addInbound(in.ServerName, route)
		}
	}

	for i := 0; len(byService) > 0 && i < len(config.Listeners); i++ {
		source := config.Listeners[i].Source
		for _, route := range byService[source] {
			route.calls = route.Outside == nil
		}

		delete(byService, source)
	}
}

func (c *compiler) compileInbound(in proxy.Inbound) *inboundRoute {
	declaredTCP := in.Protocol == catalog.ProtocolTCP
	if declaredTCP {
		// The local definition may still say TCP after the service and its callers have switched to HTTP. Then authorize each request.
		in.Protocol = catalog.ProtocolAuto
	}
	if in.Role != nil {
		in.Instance = in.Role.Instance // for records and metrics
	}
	name := flow.Service(in.Service)
	policy := c.s.policy(name)
	return &inboundRoute{
		Inbound: in, destination: name, policy: policy.compiled, app: c.compileApp(in, appdial.SeedNames(in)), leaf: c.s.leaves[in.Service],
		traffic: policy.spec.Traffic[in.Port], former: c.before.inbounds[in.ServerName].remember(),
		localhost: c.compileLocalhost(in), declaredTCP: declaredTCP,
	}
}

func (c *compiler) addInbound(name string, route *inboundRoute) {
	if route.Egress {
		route.egressHosts = c.s.egressHosts
	}

	c.s.inbounds[name], c.inbounds[name] = route, route
}
