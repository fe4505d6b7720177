package discovery

import (
	"slices"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/client"
)

// propagationTime is how long after a stage change a direct connection doesn't yet show that capture has failed.
const propagationTime = 5 * time.Second

// isRouted reports whether a caller's next connection will go through the mesh. lastCaptured is set if its latest one did, which
// isn't enough, because the stage may have been reversed since.
func (g *Graph) isRouted(call client.DirectCall, reached target, lastCaptured bool) bool {
	if !call.Source.Captured {
		return false
	}
	if call.Destination.Node == "" { // only an egress rule captures such an address
		return lastCaptured
	}

	if call.To.Addr().IsLoopback() {
		return g.isRoutedAtLocalhost(call, reached)
	}

	destination := g.hosts[call.Destination.Node]
	if lastCaptured && destination != nil && slices.Contains(destination.spec.IPs(), call.To.Addr()) {
		return true
	}

	adoption := g.adopted[call.To]
	switch {
	case !adoption.stage.AtLeast(catalog.StageRouted):
		return false
	case adoption.stage == catalog.StageRouted && !g.hasIntention(call):
		return false
	case lastCaptured:
		return true
	}

	// A pool or a nightly job may not have connected since the stage changed.
	lastDirect := g.input.Now.Add(-call.Idle.Std())
	effective := g.input.WrittenAt(adoption.revision).Add(propagationTime)

	return reached.stage.AtLeast(catalog.StageRouted) && lastDirect.Before(effective)
}

// hasIntention reports whether an enforced intention covers a caller, by the rule that server/topic uses to route it.
func (g *Graph) hasIntention(call client.DirectCall) bool {
	trustDomain, source := g.input.TrustDomain, call.Source.Service

	policy, err := g.input.State.Policy(trustDomain, call.Destination.Service)
	if err != nil {
		return false
	}

	identity := spiffe.Service(trustDomain, source.Namespace, source.Name)
	decision := policy.Decide(intentions.Request{Source: identity, Destination: call.Destination.Service})

	return !slices.Contains([]intentions.Reason{intentions.ReasonNoIntention, intentions.ReasonObserved}, decision.Reason)
}
