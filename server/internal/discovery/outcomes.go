package discovery

import (
	"slices"

	"github.com/meshd/meshd/internal/observation"
	"github.com/meshd/meshd/server/client"
)

// outcomeOf returns the outcome of a record. A service that only tests whether a port is open still depends on that port.
func outcomeOf(source client.DirectEndpoint, usage observation.Usage) observation.Outcome {
	if usage.Open > 0 || usage.Outcome == observation.Probed && !source.Service.IsZero() {
		return observation.Connected
	}

	return usage.Outcome
}

// compareOutcomes fills in the outcomes that a caller's host left empty, if its destination's record settles them. It reports
// whether the destination saw a working caller that none of the known callers can be.
func compareOutcomes(record observation.Inbound, callers []*observedCall) (unexplained bool) {
	var attempts uint64
	for _, call := range callers {
		attempts += call.Connections
	}

	for _, call := range callers {
		switch {
		case call.outcome != "":
		case record.Outcome == observation.Connected && len(callers) == 1:
			call.outcome = observation.Connected
		case record.Outcome == observation.Failed && record.Connections >= attempts: // otherwise, it may have missed a success
			call.outcome = observation.Failed
		}
	}

	mayWork := slices.ContainsFunc(callers, func(call *observedCall) bool { return call.outcome.MayWork() })

	return record.Outcome == observation.Connected && !mayWork
}

// addCall lists a call as a caller or as ignored. The callers that a closed port refuses stay listed, because they need attention.
func (g *Graph) addCall(call *observedCall) {
	call.Connected = call.outcome == observation.Connected

	switch {
	case call.outcome.MayWork(), call.outcome == observation.Failed && g.isClosed(call.DirectCall):
		g.calls = append(g.calls, call.DirectCall)
	case call.outcome == observation.Failed:
		g.ignored = append(g.ignored, client.IgnoredCall{DirectCall: call.DirectCall, Reason: client.IgnoredFailed})
	default:
		g.ignored = append(g.ignored, client.IgnoredCall{DirectCall: call.DirectCall, Reason: client.IgnoredScan})
	}
}

func (g *Graph) isClosed(call client.DirectCall) bool {
	h := g.hosts[call.Destination.Node]
	return h != nil && h.targetAt(call.To).closed
}
