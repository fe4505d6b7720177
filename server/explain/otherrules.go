package explain

import (
	"fmt"
	"slices"

	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/internal/abbrev"
	"github.com/meshd/meshd/server/client"
)

// outcomes returns the choices for the request. Without a request, it returns the choices for requests that match no
// specific rule, or for a TCP session if the port may carry one.
func (e *explanation) outcomes(r *routing) ([]*traffic.Choice, traffic.Reason) {
	choices, why := r.Outcomes(&r.request, r)
	if e.HTTP != nil || !carriesRequests(r.protocol) {
		return choices, why
	}

	sessionsFail := e.routedName && choices[0].Action.Index < 0 && !slices.ContainsFunc(r.ways(choices, why), way.usable)
	if !r.protocol.HTTP() && !sessionsFail {
		return choices, why
	}

	actions := r.Reachable()
	last := actions[len(actions)-1]
	if !r.protocol.HTTP() && last != choices[0].Action {
		e.fact(client.FactWarn, "route %s applies only to HTTP, so other connections fail", e.Destination.Short())
	}
	return r.OutcomesOf(last, r)
}

// ruleResults summarizes the rules that addOtherRules explains.
type ruleResults struct {
	// someWork is true if a rule can serve requests, and someDont if a rule fails some or can't be judged.
	someWork, someDont bool
}

// addOtherRules explains the rules that addRouting left out, for a Question without a request.
func (e *explanation) addOtherRules(r *routing) (results ruleResults) {
	if e.HTTP != nil || !carriesRequests(r.protocol) {
		return results
	}

	others := slices.DeleteFunc(r.Reachable(), func(a *traffic.Action) bool { return a.Index == e.Routing.Rule })
	if len(others) > 0 {
		e.fact(client.FactWarn, "route %s is evaluated per request: specify a method and a path", e.Destination.Short())
	}

	for _, a := range others {
		if a.Redirect != nil {
			e.fact(client.FactOK, "rule %d responds with a redirect", a.Index+1)
			results.someWork = true
			continue
		}

		for _, w := range r.ways(r.OutcomesOf(a, r)) {
			mark := e.addOtherTarget(a, w)
			results.someWork = results.someWork || mark != client.FactFail
			results.someDont = results.someDont || mark != client.FactOK
		}
	}
	return results
}

// addOtherTarget explains one target of a rule. It returns FactWarn if it can't tell whether the target serves calls.
func (e *explanation) addOtherTarget(a *traffic.Action, w way) (result string) {
	target := w.target
	head := fmt.Sprintf("rule %d goes to ", a.Index+1)
	if !e.mayRead(target.Service) {
		e.fact(client.FactWarn, "%s%s", head, HiddenService)
		return client.FactWarn
	}
	if !slices.Contains(e.Routing.OtherTargets, target) {
		e.Routing.OtherTargets = append(e.Routing.OtherTargets, target)
	}

	there := e.forwarded(a, target)
	access := there.Decide()
	result, text := client.FactFail, access.Text
	switch {
	case !w.usable():
		text = e.whyEmpty(target)
	case access.Reason == client.ReasonDepends:
		result = client.FactWarn
	case !access.Allowed:
	case access.Peer != "":
		e.unknown("%s%s: %s, if peer %s agrees", head, targetText(target), abbrev.List(w.instances, maxNamed), access.Peer)
		return client.FactOK
	default:
		// The target's authorizer or proxy can still reject the request.
		admitted := explanation{Question: there, Explanation: client.Explanation{Works: true}}
		admitted.addAdmission(there)
		admitted.addEnvoys(there)
		if i := slices.IndexFunc(admitted.Facts, func(f client.Fact) bool { return f.Mark == client.FactFail }); i >= 0 {
			text = admitted.Facts[i].Text
		} else {
			result, text = client.FactOK, abbrev.List(w.instances, maxNamed)
		}
	}

	mark := client.FactWarn // the caller may never send a request that matches this rule
	if result == client.FactOK {
		mark = client.FactOK
	}
	e.fact(mark, "%s%s: %s", head, targetText(target), text)
	return result
}
