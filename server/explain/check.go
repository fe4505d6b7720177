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
	for _, ways := range r.waysByRule() {
		decisive := redirected()
		for _, w := range ways {
			if w.Action.Redirect == nil && decisive.Allowed {
				targets = append(targets, w.target.Service)
				if there := q.forwarded(w.Action, w.target).Decide(); !there.Allowed || decisive.Peer == "" {
					decisive = there
				}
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

// waysByRule returns the ways of the rule that the call matches, or of every rule if it needs a request to tell.
func (r *routing) waysByRule() (all [][]way) {
	if r.request.Method != "" || !carriesRequests(r.protocol) {
		return append(all, r.ways(r.Outcomes(&r.request, r)))
	}

	for _, a := range r.Reachable() {
		all = append(all, r.ways(r.OutcomesOf(a, r)))
	}
	return all
}

// redirected returns the decision for a request that the caller's proxy redirects.
func redirected() client.Access {
	return client.Access{
		Allowed: true, Rule: -1, Reason: string(traffic.ByRedirect), Text: "the request does not leave the caller's host",
	}
}
