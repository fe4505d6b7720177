package traffic

import (
	"slices"

	"github.com/meshd/meshd/catalog"
)

// A Branch lists where one routing rule can send calls. It ignores mirrors and canary releases.
type Branch struct {
	// Rule is the rule's index in the route, or -1 for the calls that match no rule.
	Rule int
	// Targets are the destinations, followed by the failover if it applies. A redirect has none.
	Targets []Target
	// Standbys has the backends of each destination's failover rule. One usable standby can replace its destination.
	Standbys map[Target][]Target
	// Strict is true if every target must be usable. Otherwise, one is enough.
	Strict bool
}

// Branches returns a Branch for each rule that some caller's calls to a port can match. It assumes HTTP unless the
// port is declared otherwise. Unlike Compile, it needs no caller and compiles no expressions.
func Branches(service catalog.Name, port catalog.ServicePort, lookup func(catalog.Name) Specs) (all []Branch) {
	own := lookup(service)
	resolve := func(b Backend) Target {
		ref := b.ref(service)
		specs := own.resolve(ref, lookup)
		t := Target{Peer: ref.Peer, Service: ref.Service, Port: specs.PortName(b.portFrom(service, port.Name)), Subset: b.Subset}
		if t.Subset == "" {
			t.Subset = specs.Policy.For(t.Port).DefaultSubset
		}
		return t
	}
	isOwn := func(t Target) bool { return t.Ref() == Ref{Service: service} && t.Port == port.Name }

	standbys := func(t Target) (targets []Target) {
		rules := own.Policy.For(port.Name).FailoverRules
		if i := slices.IndexFunc(rules, func(rule FailoverRule) bool { return resolve(rule.From) == t }); i >= 0 {
			for _, b := range rules[i].To {
				targets = append(targets, resolve(b))
			}
		}
		return targets
	}

	var earlier matchList
	add := func(index int, rule *Rule) {
		if !rule.isFor(port.Name) || port.Protocol.Opaque() && rule.matchesOnlyHTTP() || !earlier.add(&rule.Match) {
			return
		}
		branch := Branch{Rule: index, Strict: rule.Strict, Standbys: map[Target][]Target{}}
		for _, d := range rule.destinations() {
			if d.weight() > 0 && rule.Redirect == nil {
				target := resolve(d.Backend)
				branch.Targets = append(branch.Targets, target)
				branch.Standbys[target] = standbys(target)
			}
		}
		if !rule.Strict && slices.ContainsFunc(branch.Targets, isOwn) {
			for _, b := range own.Policy.For(port.Name).Failover {
				branch.Targets = append(branch.Targets, resolve(b))
			}
		}
		all = append(all, branch)
	}
	for i := range own.Route.Rules {
		add(i, &own.Route.Rules[i])
	}
	add(-1, &Rule{})
	return all
}

// Reachable returns the actions that an HTTP request can match. The last one gets the requests that match no other.
func (r *Router) Reachable() (actions []*Action) {
	var earlier matchList
	for _, a := range r.Actions {
		match := a.Match
		match.Sources = nil // the router has only its caller's rules
		if earlier.add(&match) {
			actions = append(actions, a)
		}
	}
	return actions
}

// OutcomesOf is like Outcomes, for a request that matches a and has neither a sticky key nor an override.
func (r *Router) OutcomesOf(a *Action, health Health) ([]*Choice, Reason) {
	only := *r
	only.Actions = []*Action{a}
	return only.Outcomes(&Request{}, health)
}

// Failover returns the choices that are tried, in order, if no destination is usable. They must not be modified.
func (a *Action) Failover() []*Choice { return a.failover }

// A matchList holds the conditions of the rules that precede another.
type matchList []*Match

// add appends m and returns true, unless an earlier entry matches every request that m does.
func (l *matchList) add(m *Match) bool {
	if slices.ContainsFunc(*l, func(earlier *Match) bool { return earlier.covers(m) }) {
		return false
	}
	*l = append(*l, m)
	return true
}
