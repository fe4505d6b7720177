package consulimport

import (
	"cmp"
	"encoding/json"
	"fmt"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/intentions"
)

// A caller compares the calls from one source to a name.
type caller struct {
	*calledName
	source   catalog.Name
	policies map[catalog.Name]*intentions.Policy
	// rules are the HTTP rules that either system has for the source, at any of the services.
	rules []intentions.Rule
	// evidence is as in OutcomeDifference.
	evidence []string
	// unsafe is as in OutcomeDifference.
	unsafe bool
}

// compare returns a call from source whose outcome differs, or nil.
func (n *calledName) compare(source catalog.Name) (*OutcomeDifference, error) {
	kind, err := n.kindOf(source)
	if d, known := n.results[kind]; known || err != nil {
		return d, err
	}

	c := caller{calledName: n, source: source, policies: map[catalog.Name]*intentions.Policy{}}
	for _, service := range n.services {
		policy, rules, err := n.policy(service, []catalog.Name{source})
		if err != nil {
			return nil, err
		}
		c.policies[service] = policy
		for _, pattern := range covering(source) {
			c.rules = append(c.rules, rules[pattern]...)
		}
		if theirs := n.consul.find(pair{source, service}); theirs != nil {
			for _, p := range theirs.permissions {
				c.rules = append(c.rules, p.rule())
			}
		}
	}

	requests := routeProbes(n.model.routers[n.name], n.specs[n.name].Route.Rules, c.rules)
	for _, port := range n.mesh.ports[n.name] {
		router, err := traffic.Compile(n.name, port, traffic.NewPlan(source, n.name, port, c.specsOf))
		if err != nil {
			return nil, err
		}
		n.results[kind] = cmp.Or(n.results[kind], c.comparePort(router, port, requests))
	}
	if d := n.results[kind]; d != nil {
		d.evidence, d.unsafe = c.evidence, c.unsafe
	}
	return n.results[kind], nil
}

// specsOf returns a service's traffic configuration for this caller's plan.
func (c *caller) specsOf(service catalog.Name) traffic.Specs {
	specs := c.specs[service]
	if policy, ok := c.policies[service]; ok {
		specs.Denied = !policy.MayAllow(identity(c.source))
	}
	return specs
}

// kindOf returns a key that is equal for callers with the same outcomes, such as the many that are simply allowed.
func (n *calledName) kindOf(source catalog.Name) (string, error) {
	traits := []any{source.Namespace}
	for _, m := range n.mesh.labels[source] {
		traits = append(traits, m.label)
	}
	for _, rule := range n.specs[n.name].Route.Rules {
		traits = append(traits, rule.Match.Sources.Has(source))
	}
	for at, service := range n.services {
		traits = append(traits, at)
		if theirs := n.consul.find(pair{source, service}); theirs != nil {
			traits = append(traits, theirs.allow, theirs.jwt)
			for _, p := range theirs.permissions {
				traits = append(traits, p.rule(), p.allow, p.jwt)
			}
		}
		for _, destination := range covering(service) {
			for _, i := range n.mesh.intentions[destination][source] {
				i.Source, i.Reason = strings.TrimSuffix(i.Source, source.Name), ""
				traits = append(traits, i)
			}
		}
	}
	kind, err := json.Marshal(traits)
	return string(kind), err
}

// A call is the route that a request matches, and the decisions of its possible receivers, in both systems.
type call struct {
	route  int
	action *traffic.Action
	// consul has a decision for each of calledName.services, and mesh for each of the router's targets.
	consul, mesh []string
}

// comparePort prefers a difference that exists today to one that needs a new instance or an outage.
func (c *caller) comparePort(router *traffic.Router, port string, requests []Request) (found *OutcomeDifference) {
	type class struct {
		route     int
		action    *traffic.Action
		decisions string
	}
	seen, differs, today := map[class]bool{}, map[class]bool{}, false
	for _, req := range requests {
		one := c.trace(router, req)
		key := class{one.route, one.action, strings.Join(slices.Concat(one.consul, one.mesh), ",")}
		if differs[key] {
			c.evidence = append(c.evidence, fmt.Sprintln(port, req))
		}
		if seen[key] {
			continue
		}
		seen[key] = true

		for _, s := range c.cases[one.route] {
			theirs, known := c.consulOutcome(one, s)
			ours := c.meshOutcome(router, one, s)
			if !known || theirs.within(ours) && ours.within(theirs) {
				continue
			}
			d := &OutcomeDifference{Destination: c.name, Port: port, Request: req, Down: s.failed, Consul: theirs, Mesh: ours}
			if !today && (!s.examples || found == nil || len(d.Down) < len(found.Down)) {
				found, today = d, !s.examples
			}
			differs[key] = true
			c.unsafe = c.unsafe || ours.exceeds(theirs)
			c.evidence = append(c.evidence, fmt.Sprintln(port, req, s.failed, theirs.beyond(ours), ours.beyond(theirs)))
		}
	}
	return found
}

// trace routes a request in both systems, and authorizes it in the form in which it arrives.
func (c *caller) trace(router *traffic.Router, req Request) call {
	one := call{route: slices.IndexFunc(c.routes, func(r modelRoute) bool { return r.accepts(req) })}
	forwarded := c.routes[one.route].forward(req)
	for _, service := range c.services {
		one.consul = append(one.consul, c.consul.decide(c.consul.find(pair{c.source, service}), forwarded))
	}

	routed := &traffic.Request{Method: req.Method, Host: req.Headers[hostHeader], Query: req.Query, Headers: req}
	if parsed := req.http(); parsed != nil {
		routed.Path = parsed.Path
	}
	choice, _ := router.Decide(routed, make(targetHealth, len(router.Targets)))
	one.action = choice.Action
	if rewrite := one.action.Rewrite; rewrite != nil {
		req.Path = string(one.action.AppendPath(nil, rewrite, req.Path, routed.Path))
		if rewrite.Host != "" {
			req = req.withHeaders(nil, map[string]string{hostHeader: rewrite.Host})
		}
	}
	if change := one.action.RequestHeaders; change != nil {
		req = req.withHeaders(change.Remove, change.Set, change.Add)
	}
	for _, to := range router.Targets {
		if to.Peer != "" {
			one.mesh = append(one.mesh, c.peerDecision(one, to.Ref()))
			continue
		}
		one.mesh = append(one.mesh, meshVerdict(c.policies[to.Service], intentions.Request{
			Source: identity(c.source), Destination: to.Service, Port: to.Port, Now: c.now, HTTP: req.http(),
		}))
	}
	return one
}

// peerDecision returns the decision for a call that leaves the datacenter. The other datacenters have the same
// intentions, which their own imports verify. A cluster peer's intentions are unknown.
func (c *caller) peerDecision(one call, to traffic.Ref) string {
	if c.model.federation.isClusterPeer(to.Peer) {
		return Allow
	}

	return one.consul[slices.Index(c.services, to.Service)]
}

// peerInstances returns a stand-in for the instances of a subset in a peer mesh.
func (c *caller) peerInstances(to traffic.Ref, subset string) []*member {
	label := to.String()
	if subset = cmp.Or(subset, c.model.resolvers[to.Service].defaultSubset); subset != "" {
		label += " subset " + subset
	}

	return []*member{{label: label}}
}

// consulOutcome returns the outcome, or false if the call can leave the datacenter in a way that the mesh doesn't have.
func (c *caller) consulOutcome(one call, s scenario) (outcome Outcome, known bool) {
	for _, leg := range c.legs[one.route] {
		if to, ok := c.peerDestination(leg); ok {
			outcome = outcome.add(leg.percent, c.peerDecision(one, to), to.Service, c.peerInstances(to, leg.targets[0].subset))
			continue
		}

		var receivers []*member
		service := leg.targets[0].service
		for _, to := range leg.targets {
			if to.remote && len(c.remoteDifferences) > 0 {
				return nil, false
			}
			if to.remote {
				continue
			}
			if receivers = s.healthy(c.consulInstances(to)); len(receivers) > 0 {
				service = to.service
				break
			}
		}
		outcome = outcome.add(leg.percent, one.consul[slices.Index(c.services, service)], service, receivers)
	}
	return outcome, true
}

// targetHealth holds the healthy instances of each of a router's targets.
type targetHealth [][]*member

// Usable implements traffic.Health.
func (h targetHealth) Usable(target int) bool { return len(h[target]) > 0 }

func (c *caller) meshOutcome(router *traffic.Router, one call, s scenario) (outcome Outcome) {
	// The servers send a service's route and instances only to the callers that it may allow.
	visible := func(service catalog.Name) bool { return c.policies[service].MayAllow(identity(c.source)) }
	switch {
	case !visible(c.name):
		return Outcome{{Percent: 100, Result: Deny}}
	case one.action.Redirect != nil:
		return Outcome{{Percent: 100, Result: Redirected}}
	}

	health := make(targetHealth, len(router.Targets))
	for i, to := range router.Targets {
		if to.Peer != "" {
			health[i] = c.peerInstances(to.Ref(), to.Subset)
		} else if visible(to.Service) {
			health[i] = s.healthy(c.meshInstances(to))
		}
	}
	for _, share := range router.Spread(one.action, health) {
		to := share.Target
		outcome = outcome.add(share.Percent, one.mesh[to], router.Targets[to].Service, health[to])
	}
	return outcome
}
