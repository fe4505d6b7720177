package explain

import (
	"cmp"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/state"
)

// A Leg is a target that the caller's proxy may send a request to.
type Leg struct {
	traffic.Target

	// Failure is why requests fail there, or "". It names the target.
	Failure string
	// Certain is false if the request may take another leg, or may succeed after all.
	Certain bool
}

// Legs returns where the caller's proxy sends a request whose headers and query are unknown. Unless exactPath is set, its path is
// unknown too. Intentions matter only as far as the caller's proxy applies them.
func (q *Question) Legs(exactPath bool) []Leg {
	r := q.routing()
	if r == nil {
		return []Leg{q.directLeg()}
	}

	choices, why := r.Outcomes(&r.request, r)
	main := choices[0].Action

	var others []Leg
	certain := true

	for _, a := range r.Reachable() {
		if a == main && exactPath {
			break
		}

		conditional := len(a.Match.Headers)+len(a.Match.Query)+len(a.Match.Hosts) > 0
		if a == main || r.request.Method == "" || exactPath && !conditional {
			continue
		}

		alternatives, reason := r.OutcomesOf(a, r)
		legs := r.legs(alternatives, reason, false)
		certain = certain && slices.ContainsFunc(legs, func(leg Leg) bool { return leg.Failure != "" })
		others = append(others, legs...)
	}

	return append(r.legs(choices, why, certain), others...)
}

// SubsetLeg returns the only leg of a caller that selects a subset or a role of a local service, which bypasses its route and failover.
func (q *Question) SubsetLeg(subset string) Leg {
	target := traffic.Target{Service: q.Destination, Port: calledSpecs(q.State, q.Destination).PortName(q.Port), Subset: subset}
	if _, ours := q.caller(); ours {
		target = locateRole(q.State, target)
	}

	return q.onlyLeg(target)
}

// Protocol returns the protocol that callers use for the port. It can differ from the service's record while the instances do.
func (q *Question) Protocol() catalog.Protocol {
	port, _ := q.calledPort()

	return port.Protocol
}

// directLeg returns the only leg of a call without a route or a service policy.
func (q *Question) directLeg() Leg {
	target := traffic.Target{Peer: q.Peer, Service: q.Destination, Port: q.Port}
	if q.Peer == "" {
		target.Port = calledSpecs(q.State, q.Destination).PortName(q.Port)
	}

	return q.onlyLeg(target)
}

func (q *Question) onlyLeg(target traffic.Target) Leg {
	leg := Leg{Target: target, Certain: true}
	if len(q.instancesOf(target)) == 0 {
		leg.Failure = q.whyUnserved(target)
	}

	return leg
}

func (r *routing) legs(choices []*traffic.Choice, why traffic.Reason, certain bool) (legs []Leg) {
	q, action := r.question, choices[0].Action
	if action.Redirect != nil {
		return nil
	}

	for _, w := range r.ways(choices, why) {
		leg := Leg{Target: w.target, Certain: certain}

		switch {
		case !w.usable():
			leg.Failure = q.whyUnserved(w.target)
		case action.Injects(q.Now, 0):
			leg.Failure, leg.Certain = "the route to "+targetText(w.target)+" injects a fault", false
		case w.target.Peer == "" && w.target.Service != q.Destination:
			if access := q.forwarded(action, w.target).Decide(); !access.Allowed && access.Reason != string(intentions.ReasonNoToken) {
				leg.Failure, leg.Certain = "the intentions for "+targetText(w.target)+" may deny it", false
			}
		}

		legs = append(legs, leg)
	}

	return legs
}

// whyUnserved explains why a target has no instances for the caller. It returns "" if the target needs none.
func (q *Question) whyUnserved(t traffic.Target) string {
	if t.Peer == "" && q.mayCall(t.Service) && len(q.State.DirectEgress(t.Service)) > 0 {
		return ""
	}

	return targetText(t) + " would be unavailable: " + (&explanation{Question: q}).whyEmpty(t)
}

// AuthorizerFailure returns why the destination's proxies can't call the authorizer of its service policy, or "".
func (q *Question) AuthorizerFailure() string {
	policy, _ := state.ServicePolicies.Get(q.State, q.Destination)
	authorizer := cmp.Or(policy.Value.ExtAuthz, &traffic.ExtAuthz{})

	return q.unreachable(authorizer.Remote, checkMethod)
}
