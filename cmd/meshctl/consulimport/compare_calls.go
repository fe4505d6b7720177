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
	source catalog.Name
	// policies memoizes policyAt, and err is its first error.
	policies map[catalog.Name]*intentions.Policy
	err      error
	// rules are the HTTP rules that either system has for the source. ruled are the services that have them.
	rules []intentions.Rule
	ruled []catalog.Name
	// class is equal for the callers that only the services' own intentions distinguish. traits has the content of those.
	class  string
	traits map[catalog.Name]string
}

// compare returns a call from source whose outcome differs, or nil.
func (n *calledName) compare(source catalog.Name) (*OutcomeDifference, error) {
	c := &caller{calledName: n, source: source, policies: map[catalog.Name]*intentions.Policy{}, traits: map[catalog.Name]string{}}
	c.class = fmt.Sprint(n.sources.classOf[source], c.visible(n.name))
	c.readIntentions()

	kind := c.kind()
	if d, known := n.results[kind]; known || c.err != nil {
		return d, c.err
	}

	var all findings
	var first *OutcomeDifference

	for _, port := range n.mesh.ports[n.name] {
		batches, err := c.batches(port)
		if err != nil {
			return nil, err
		}

		var suspects []*probe
		for _, b := range batches {
			suspects = append(suspects, c.suspects(b)...)
		}
		first = cmp.Or(first, c.comparePort(suspects, &all))
	}

	if first != nil {
		first.evidence, first.unsafe = all.evidence, all.unsafe
	}
	n.results[kind] = first

	return first, c.err
}

// readIntentions sets the caller's traits and rules.
func (c *caller) readIntentions() {
	candidates := map[catalog.Name]bool{}
	for _, service := range c.servicesWithRules() {
		candidates[service] = true
	}
	for _, service := range c.naming[c.source] {
		candidates[service], c.traits[service] = true, c.traitsAt(service)
	}

	for _, service := range sortedNames(candidates) {
		if rules := c.rulesAt(c.source, service); len(rules) > 0 {
			c.rules, c.ruled = append(c.rules, rules...), append(c.ruled, service)
		}
	}
}

// servicesWithRules returns at least the services that have HTTP rules for the caller's class, without naming the caller.
func (c *caller) servicesWithRules() []catalog.Name {
	class := c.sources.classOf[c.source]
	if _, known := c.classRules[class]; !known {
		// The caller's own intention may override a wildcard that applies to the rest of its class.
		others := catalog.Name{Namespace: c.source.Namespace, Name: "*"}
		c.classRules[class] = slices.DeleteFunc(slices.Clone(c.services), func(service catalog.Name) bool {
			return len(c.rulesAt(c.source, service))+len(c.rulesAt(others, service)) == 0
		})
	}
	return c.classRules[class]
}

// rulesAt returns the HTTP rules that either system has for a source at a service.
func (n *calledName) rulesAt(source, service catalog.Name) (all []intentions.Rule) {
	_, rules, _ := n.intentionsAt(service, []catalog.Name{source})
	for _, pattern := range covering(source) {
		all = append(all, rules[pattern]...)
	}
	if theirs := n.consul.find(pair{source, service}); theirs != nil {
		for _, p := range theirs.permissions {
			all = append(all, p.rule())
		}
	}
	return all
}

// traitsAt returns a text that is equal for the callers of one class that a service's intentions treat alike.
func (c *caller) traitsAt(service catalog.Name) string {
	var traits []any
	if theirs := c.consul.find(pair{c.source, service}); theirs != nil {
		traits = append(traits, theirs.allow, theirs.jwt)
		for _, p := range theirs.permissions {
			traits = append(traits, p.rule(), p.allow, p.jwt)
		}
	}
	for _, i := range c.mesh.intentions[service][c.source] {
		i.Source, i.Reason = strings.TrimSuffix(i.Source, c.source.Name), ""
		traits = append(traits, i)
	}
	return c.keyOf(traits)
}

// kind returns a key that is equal for callers with the same outcomes, such as the many that are simply allowed.
func (c *caller) kind() string {
	traits := []any{c.class, c.matchedRules()}
	for _, service := range c.naming[c.source] {
		traits = append(traits, service.String(), c.traits[service])
	}
	return c.keyOf(traits)
}

// matchedRules returns the indexes of the route's rules that name the caller as a source.
func (c *caller) matchedRules() (indexes []int) {
	rules := c.specs[c.name].Route.Rules
	for i := range rules {
		if sources := rules[i].Match.Sources; len(sources) > 0 && sources.Has(c.source) {
			indexes = append(indexes, i)
		}
	}
	return indexes
}

// keyOf encodes a value as a map key.
func (c *caller) keyOf(value any) string {
	key, err := json.Marshal(value)
	c.err = cmp.Or(c.err, err)
	return string(key)
}

// policyAt returns the caller's mesh intentions at a service. The nil policy denies everything.
func (c *caller) policyAt(service catalog.Name) *intentions.Policy {
	policy, known := c.policies[service]
	if !known && c.reaches[service] {
		var err error
		policy, _, err = c.policy(service, []catalog.Name{c.source})
		c.policies[service], c.err = policy, cmp.Or(c.err, err)
	}
	return policy
}

// visible reports whether the servers send a service's route and instances to the caller, which they do if it may be allowed.
func (c *caller) visible(service catalog.Name) bool {
	return c.policyAt(service).MayAllow(identity(c.source))
}

// specsOf returns a service's traffic configuration for this caller's plan.
func (c *caller) specsOf(service catalog.Name) traffic.Specs {
	specs := c.specs[service]
	specs.Denied = c.reaches[service] && !c.visible(service)
	return specs
}

// suspects returns the probes of a batch whose groups have a difference for this caller. A group is evaluated once for all
// callers that its own services treat alike.
func (c *caller) suspects(b *batch) []*probe {
	var differing []*probeGroup

	for _, g := range b.groups {
		key := receiverKey{class: c.class}
		for _, service := range g.services {
			key.traits += c.traits[service] + "\n"
		}

		differs, known := g.differs[key]
		if !known {
			differs = c.comparePort(g.probes, &findings{}) != nil
			g.differs[key] = differs
		}
		if differs {
			differing = append(differing, g)
		}
	}

	if len(differing) == 0 {
		return nil
	}
	return slices.DeleteFunc(slices.Clone(b.probes), func(p *probe) bool { return !slices.Contains(differing, p.probeGroup) })
}

// findings accumulate the fields of an OutcomeDifference that cover all of a caller's calls.
type findings struct {
	evidence []string
	unsafe   bool
}

// comparePort compares probes for one port. It prefers a difference that exists today to one that needs a new instance or an outage.
func (c *caller) comparePort(probes []*probe, all *findings) (found *OutcomeDifference) {
	type class struct {
		route     int
		action    *traffic.Action
		decisions string
	}
	seen, differs, today := map[class]bool{}, map[class]bool{}, false
	for _, p := range probes {
		key := class{p.route, p.action, c.decisions(p)}
		if differs[key] {
			all.evidence = append(all.evidence, fmt.Sprintln(p.port, p.request))
		}
		if seen[key] {
			continue
		}
		seen[key] = true

		for _, s := range c.cases[p.route] {
			theirs, known := c.consulOutcome(p, s)
			ours := c.meshOutcome(p, s)
			if !known || theirs.within(ours) && ours.within(theirs) {
				continue
			}
			d := &OutcomeDifference{Destination: c.name, Port: p.port, Request: p.request, Down: s.failed, Consul: theirs, Mesh: ours}
			if !today && (!s.examples || found == nil || len(d.Down) < len(found.Down)) {
				found, today = d, !s.examples
			}
			differs[key] = true
			all.unsafe = all.unsafe || ours.exceeds(theirs)
			all.evidence = append(all.evidence, fmt.Sprintln(p.port, p.request, s.failed, theirs.beyond(ours), ours.beyond(theirs)))
		}
	}
	return found
}

// decisions returns both systems' decisions at the services that can receive a probe. It adds the other services with rules for the
// caller, because the evidence, and so the name of a difference, depends on which probes get equal results.
func (c *caller) decisions(p *probe) string {
	var all []string
	for _, service := range slices.Concat(p.services, c.ruled) {
		all = append(all, c.consulDecision(p, service))
		for _, to := range p.targetsOf[service] {
			all = append(all, c.meshDecision(p, to))
		}
	}
	return strings.Join(all, ",")
}

func (c *caller) consulDecision(p *probe, service catalog.Name) string {
	return c.consul.decide(c.consul.find(pair{c.source, service}), p.inConsul)
}

func (c *caller) meshDecision(p *probe, to traffic.Target) string {
	if to.Peer != "" {
		return c.peerDecision(p, to.Ref())
	}

	return meshVerdict(c.policyAt(to.Service), intentions.Request{
		Source: identity(c.source), Destination: to.Service, Port: to.Port, Now: c.now, HTTP: p.inMesh.http(),
	})
}

// peerDecision returns the decision for a call that leaves the datacenter. The other datacenters have the same
// intentions, which their own imports verify. A cluster peer's intentions are unknown.
func (c *caller) peerDecision(p *probe, to traffic.Ref) string {
	if c.model.federation.isClusterPeer(to.Peer) {
		return Allow
	}

	return c.consulDecision(p, to.Service)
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
func (c *caller) consulOutcome(p *probe, s scenario) (outcome Outcome, known bool) {
	for _, leg := range c.legs[p.route] {
		if to, ok := c.peerDestination(leg); ok {
			outcome = outcome.add(leg.percent, c.peerDecision(p, to), to.Service, c.peerInstances(to, leg.targets[0].subset))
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
		outcome = outcome.add(leg.percent, c.consulDecision(p, service), service, receivers)
	}
	return outcome, true
}

// usableTargets implements traffic.Health with a function.
type usableTargets func(target int) bool

// Usable implements traffic.Health.
func (u usableTargets) Usable(target int) bool { return u(target) }

func (c *caller) meshOutcome(p *probe, s scenario) (outcome Outcome) {
	switch {
	case !c.visible(c.name):
		return Outcome{{Percent: 100, Result: Deny}}
	case p.action.Redirect != nil:
		return Outcome{{Percent: 100, Result: Redirected}}
	}

	healthy := func(target int) []*member {
		switch to := p.router.Targets[target]; {
		case to.Peer != "":
			return c.peerInstances(to.Ref(), to.Subset)
		case c.visible(to.Service):
			return s.healthy(c.meshInstances(to))
		default:
			return nil
		}
	}

	for _, share := range p.router.Spread(p.action, usableTargets(func(target int) bool { return len(healthy(target)) > 0 })) {
		to := p.router.Targets[share.Target]
		outcome = outcome.add(share.Percent, c.meshDecision(p, to), to.Service, healthy(share.Target))
	}
	return outcome
}
