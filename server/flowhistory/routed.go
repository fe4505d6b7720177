package flowhistory

import (
	"slices"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/state"
)

// routedTargets returns the other local services that a service's route or failover names.
func routedTargets(s *state.Snapshot, service catalog.Name) []catalog.Name {
	specs := state.Specs(s)(service)
	return slices.Concat(specs.Route.Others(), specs.Policy.Others())
}

// routesElsewhere reports whether calls to an intention's destination can go to a service that it doesn't cover.
func routesElsewhere(s *state.Snapshot, key intentions.Key) bool {
	pattern := key.DestinationString()
	outside := func(name catalog.Name) bool { return !catalog.Covers(pattern, name) }
	for _, name := range s.ConfiguredNames(catalog.Name{Namespace: key.DestinationNamespace, Name: key.Destination}) {
		targets := routedTargets(s, name)
		for _, ref := range s.PeerServices(name) { // a query for a name also finds that name in peer meshes
			targets = append(targets, ref.Service)
		}
		if slices.ContainsFunc(targets, outside) {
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

	for _, sender := range j.sendersTo(p.destination) {
		called := pair{source: p.source, destination: spiffe.Service(j.trustDomain, sender.Namespace, sender.Name)}
		if j.mayCall(called) {
			names = append(names, called)
		}
	}
	return names
}

// sendersTo returns the other local names whose calls can reach a service of this mesh or a peer mesh.
func (j *judge) sendersTo(destination spiffe.ID) (names []catalog.Name) {
	if destination.TrustDomain != j.trustDomain {
		if j.localNames == nil {
			j.localNames = j.state.LocalNames()
		}
		return j.localNames[destination]
	}

	target := flow.Service(destination)
	for _, sender := range j.state.SendersTo(target) {
		if slices.Contains(routedTargets(j.state, sender), target) {
			names = append(names, sender)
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
