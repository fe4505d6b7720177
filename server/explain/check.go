package explain

import (
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/server/client"
)

// Check is like Decide, but follows a route-only intention to the services that would now receive the call. It also
// returns those services, because the result reveals their intentions. A Question that names a port is about the
// destination's own instances, as in an adoption, so it isn't followed.
func (q *Question) Check() (access client.Access, targets []catalog.Name) {
	namesPort := q.Port != "" // Decide fills in the default
	access = q.Decide()
	if namesPort || q.Peer != "" || !isRouteOnly(access) {
		return access, nil
	}

	r := q.routing()
	if r == nil {
		return access, nil
	}

	var byRule []client.Access
	for _, choices := range r.choicesByRule() {
		decisive := redirected()
		for _, c := range choices {
			if c.Action.Redirect == nil && decisive.Allowed {
				target := r.Targets[c.Target]
				targets = append(targets, target.Service)
				decisive = q.forwarded(c.Action, target).Decide()
			}
		}
		byRule = append(byRule, decisive)
	}

	differs := func(a client.Access) bool { return a.Allowed != byRule[0].Allowed || a.Reason == client.ReasonDepends }
	if len(byRule) > 1 && slices.ContainsFunc(byRule, differs) {
		access.Reason = client.ReasonDepends
		access.Text = "route " + q.Destination.Short() + " is evaluated per request: specify a method and a path"
		return access, targets
	}
	return byRule[0], targets
}

// choicesByRule returns the choices of the rule that the call matches, or of every rule if it needs a request to tell.
func (r *routing) choicesByRule() (all [][]*traffic.Choice) {
	if r.request.Method != "" || !carriesRequests(r.protocol) {
		choices, _ := r.Outcomes(&r.request, r)
		return append(all, choices)
	}

	for _, a := range r.Reachable() {
		choices, _ := r.OutcomesOf(a, r)
		all = append(all, choices)
	}
	return all
}

// redirected returns the decision for a request that the caller's proxy redirects.
func redirected() client.Access {
	return client.Access{
		Allowed: true, Rule: -1, Reason: string(traffic.ByRedirect), Text: "the request does not leave the caller's host",
	}
}
