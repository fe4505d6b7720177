package flowhistory

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
	"github.com/meshd/meshd/server/state"
)

// judge evaluates recorded calls. A policy decides a single request, but a recorded call represents many, whose headers and IDs weren't
// kept. The policy therefore only selects the deciding intention, and its rules are evaluated here with three-valued logic.
type judge struct {
	state       *state.Snapshot
	trustDomain string
	now         time.Time
	// change, unless nil, edits the intentions of a destination.
	change func(catalog.Name, map[intentions.Key]intentions.Intention)
	paths  paths

	// Cached from the last pair, since pairs are sorted by destination.
	destination catalog.Name
	specs       map[intentions.Key]intentions.Intention
	policy      *intentions.Policy

	called     map[catalog.Name]*intentions.Policy // cached by mayCall
	localNames map[spiffe.ID][]catalog.Name        // cached by sendersTo
}

// terms holds the intentions that govern one source and destination pair.
type terms struct {
	// deciders must all allow a call. There are several if labels tie, or if a peer's service is named in both of its forms.
	deciders []intentions.Intention
	// lenient means that there are no deciders and the namespace is in observe mode.
	lenient bool
	// inPeer means that the destination is in a peer mesh, so no intention here applies to it.
	inPeer bool
}

func (j *judge) termsOf(p pair) terms {
	if p.destination.TrustDomain != j.trustDomain {
		return terms{inPeer: true}
	}
	if to := flow.Service(p.destination); to != j.destination {
		j.destination, j.specs = to, map[intentions.Key]intentions.Intention{}
		for key, rec := range j.state.IntentionsFor(to) {
			if j.specs[key] = rec.Value; rec.Err != nil {
				j.specs[key] = intentions.Intention{} // it does not compile
			}
		}
		if j.change != nil {
			j.change(to, j.specs)
		}
		// The policy is nil, which denies everything, in the same cases as it would be for a proxy.
		j.policy, _ = j.state.CompilePolicy(j.trustDomain, to, slices.Collect(maps.Values(j.specs)))
	}
	t := terms{deciders: j.policy.Deciders(p.source, j.now)}
	if len(t.deciders) == 0 {
		t.lenient = j.policy.Decide(intentions.Request{Source: p.source, Destination: j.destination, Now: j.now}).Allowed
	}
	slices.SortFunc(t.deciders, func(a, b intentions.Intention) int { return cmp.Compare(a.Source, b.Source) })
	return t
}

// ruling is the outcome of evaluating a call.
type ruling struct {
	allowed extent
	why     string
	// conditions are the rules that the outcome depends on. Two rulings with the same conditions agree on every request.
	conditions []intentions.Rule
}

func (j *judge) rule(t terms, c *flow.Call) ruling {
	switch {
	case t.inPeer:
		return ruling{allowed: all, why: "the peer mesh decides"}
	case t.lenient:
		return ruling{allowed: all, why: "the namespace is in observe mode"}
	case len(t.deciders) == 0:
		return ruling{why: "no intention allows it"}
	}
	sum := ruling{allowed: all}
	for _, i := range t.deciders {
		one := j.ruleBy(&i, c)
		if one.allowed <= sum.allowed {
			sum.allowed, sum.why = one.allowed, "intention "+i.Source+" → "+i.Destination+" "+one.why
		}
		sum.conditions = append(append(sum.conditions, one.conditions...), intentions.Rule{JWT: i.JWT})
	}
	return sum
}

func (j *judge) ruleBy(i *intentions.Intention, c *flow.Call) ruling {
	r := ruling{allowed: all, why: "allows it"}
	switch {
	case i.Action == intentions.Deny:
		return ruling{why: "denies it"}
	case len(i.Ports) > 0 && !slices.Contains(i.Ports, c.Port):
		return ruling{why: "does not cover port " + c.Port}
	case c.Method == "" && (len(i.Rules) > 0 || i.JWT != nil):
		return ruling{why: "applies only to HTTP"}
	case len(i.Rules) > 0:
		r = j.firstMatch(i.Rules, c)
	}
	if r.allowed == all && i.JWT != nil {
		return ruling{allowed: some, why: "requires a JWT, but tokens are not recorded"}
	}
	return r
}

// firstMatch follows the rules up to the first one that matches all requests of a call.
func (j *judge) firstMatch(rules []intentions.Rule, c *flow.Call) ruling {
	r, doubt := ruling{why: "has no rule that allows it"}, ""
	for n, rule := range rules {
		matches, unknown := j.matches(&rule, c)
		if matches == all {
			r.allowed, r.why = extentOf(rule.Action == intentions.Allow), fmt.Sprintf("applies rule %d: %s", n+1, rule)
			break
		}
		if matches == some {
			r.conditions, doubt = append(r.conditions, rule), cmp.Or(doubt, fmt.Sprintf("may apply rule %d (%s): %s", n+1, rule, unknown))
			if c.Path == tally.AnyPath && (rule.Path != "" || rule.PathRegex != "" || len(rule.PathPrefix) > len("/")) {
				rule.Action = intentions.Deny // intentions.OpaquePath is counted under this template, and is denied
				r.conditions = append(r.conditions, rule)
			}
		}
	}
	last := intentions.Rule{Action: intentions.Deny}
	if r.allowed == all {
		last.Action = intentions.Allow
	}
	for _, rule := range r.conditions {
		r.allowed = r.allowed.or(extentOf(rule.Action == intentions.Allow))
	}
	if r.allowed != some {
		return ruling{allowed: r.allowed, why: r.why}
	}
	return ruling{allowed: some, why: doubt, conditions: append(r.conditions, last)}
}

// matches returns how many of a call's requests a rule matches. If the result is some, it also returns what the record lacks.
func (j *judge) matches(r *intentions.Rule, c *flow.Call) (extent, string) {
	method := extentOf(r.MatchesMethod(c.Method))
	if c.Method == tally.Any {
		method = max(method, some)
	}
	upgrade := upgrades(r, c.Upgrade)
	if min(method, upgrade) == none {
		return none, ""
	}
	switch path := j.paths.match(r, c.Path); {
	case path != all:
		return path, "only the path template is recorded"
	case min(method, upgrade) == some:
		return some, "the method and protocol upgrade were not recorded"
	case len(r.Headers) > 0:
		return some, "headers are not recorded"
	case r.JWT != nil:
		return some, "tokens are not recorded"
	default:
		return all, ""
	}
}

// upgrades mirrors the semantics of intentions.Rule.Upgrades.
func upgrades(r *intentions.Rule, asked string) extent {
	switch {
	case r.Action == intentions.Deny && len(r.Upgrades) == 0, r.Action == intentions.Allow && (asked == "" || asked == catalog.UpgradeWebSocket):
		return all
	case asked == tally.Any:
		return some
	default:
		return extentOf(slices.ContainsFunc(r.Upgrades, func(u string) bool { return strings.EqualFold(u, asked) }))
	}
}
