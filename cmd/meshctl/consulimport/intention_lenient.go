package consulimport

import (
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
)

// noteWiderDeny reports a request that Consul allows, and that a converted deny rule stops because it ignores letter case and a
// trailing slash, or because its GET includes HEAD. There is no note if Consul would deny all such requests anyway.
func (t *translator) noteWiderDeny(i *intention, rules []intentions.Rule) {
	if !slices.ContainsFunc(rules, func(r intentions.Rule) bool { return r.Action == intentions.Deny }) {
		return
	}

	decide := decider(rules)
	for _, req := range probes(i, nil) {
		if req.http() == nil || t.rules.decide(i, req) == Deny {
			continue
		}

		d := decide(req)
		if d.Allowed || d.Reason != intentions.ReasonRule {
			continue
		}

		// An allow rule matches only what it spells out.
		strict := rules[d.Rule]
		strict.Action, strict.Headers = intentions.Allow, nil

		if !decider([]intentions.Rule{strict})(req).Allowed {
			i.from.Change("Permissions", "%s is denied, but Consul allows it: in the mesh, a deny rule ignores letter case and "+
				"a trailing slash, and GET includes HEAD", req)
			return
		}
	}
}

// decider returns a function that evaluates HTTP rules for a request with a valid token.
func decider(rules []intentions.Rule) func(Request) intentions.Decision {
	service := catalog.Name{Namespace: catalog.DefaultNamespace, Name: "any"}

	// After an error, the nil policy denies without naming a rule.
	policy, _ := intentions.Compile(trustDomain, service, []intentions.Intention{{Source: "*", Destination: service.Name, Rules: rules}})

	return func(req Request) intentions.Decision {
		http := req.http()
		http.AnyToken = true

		return policy.Decide(intentions.Request{Source: identity(service), Destination: service, HTTP: http})
	}
}
