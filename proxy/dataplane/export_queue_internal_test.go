package dataplane

import (
	"slices"

	"github.com/meshd/meshd/proxy/internal/link"
)

// StarveHandshakes leaves no slot for outgoing handshakes, as a stand-in for a lack of CPU time. Call it while no dial is in progress,
// and then apply a plan.
func StarveHandshakes(p *Plane) {
	PendingDials(p) // orders the write after earlier dials
	p.links.Compute = link.NewComputeSlots(0)
}

// PendingDials returns the number of calls that are opening a stream, or waiting to.
func PendingDials(p *Plane) (count int64) {
	for _, b := range p.plan.current().breakers {
		count += b.pending.Load()
	}

	return count
}

// AnyEjected reports whether any endpoint is ejected.
func AnyEjected(p *Plane) bool {
	for e := range p.plan.current().allEndpoints() {
		if e.state.Ejected() {
			return true
		}
	}

	return false
}

// AnySilent reports whether any endpoint counts as unreachable.
func AnySilent(p *Plane) bool {
	for e := range p.plan.current().allEndpoints() {
		if !e.responsive() {
			return true
		}
	}

	return false
}

// Waiting returns how many connections count toward backpressure.
func Waiting(p *Plane) int { return p.intake.backlog.Total() }

// AnyStalled reports whether any endpoint's proxy seems to be paused.
func AnyStalled(p *Plane) bool {
	return slices.ContainsFunc(slices.Collect(p.plan.current().allEndpoints()), (*endpoint).stalled)
}
