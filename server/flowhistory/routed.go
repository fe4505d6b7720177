package flowhistory

import (
	"slices"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/state"
)

// routedTargets returns the other services that a service's route or failover names.
func routedTargets(s *state.Snapshot, service catalog.Name) []catalog.Name {
	specs := state.Specs(s)(service)
	return slices.Concat(specs.Route.Others(), specs.Policy.Others())
}

// routesElsewhere reports whether calls to an intention's destination can go to a service that it doesn't cover.
func routesElsewhere(s *state.Snapshot, key intentions.Key) bool {
	pattern := key.DestinationString()
	outside := func(name catalog.Name) bool { return !catalog.Covers(pattern, name) }
	for _, name := range slices.Concat(state.Routes.Keys(s), state.ServicePolicies.Keys(s)) {
		if !outside(name) && slices.ContainsFunc(routedTargets(s, name), outside) {
			return true
		}
	}
	return false
}

// calledNames returns a pair for each other name through which p's source can reach its destination. Calls are
// recorded under the service that receives them, but they also need an intention for the name that was called.
func (j *judge) calledNames(p pair) (names []pair) {
	if p.source.TrustDomain != j.trustDomain {
		return nil // routes don't apply to other meshes
	}

	target := flow.Service(p.destination)
	for _, sender := range j.state.SendersTo(target) {
		called := pair{source: p.source, destination: spiffe.Service(j.trustDomain, sender.Namespace, sender.Name)}
		if slices.Contains(routedTargets(j.state, sender), target) && j.mayCall(called) {
			names = append(names, called)
		}
	}
	return names
}

// mayCall reports whether the intentions allow any call of a pair, which is all that a called name requires.
func (j *judge) mayCall(p pair) bool {
	name := flow.Service(p.destination)
	policy, known := j.called[name]
	if !known {
		other := *j // keep the cached destination
		other.termsOf(p)
		policy = other.policy
		if j.called == nil {
			j.called = map[catalog.Name]*intentions.Policy{}
		}
		j.called[name] = policy
	}
	return policy.MayAllow(p.source)
}

// calledName returns the name of a pair's destination, if the reader may see it.
func (r Reader) calledName(p pair) string {
	if !r.sees(p) {
		return "another service"
	}
	return flow.Service(p.destination).Short()
}
