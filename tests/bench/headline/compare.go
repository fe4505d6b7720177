package headline

import "math"

// verdict is the result of comparing meshd with a peer.
type verdict int

const (
	tied verdict = iota
	won
	lost
)

// direction is the sign that turns a metric into a cost.
type direction float64

const (
	lowerIsBetter  direction = 1
	higherIsBetter direction = -1
)

// compareRatio judges the ratio of mesh-proxy's cost to a peer's, given its ratio to the control's cost.
// The control is the same binary, so a difference counts only if the interval excludes 1 for both copies.
// Dividing by the second ratio gives the interval for the control.
func (p *page) compareRatio(toPeer, toControl string) verdict {
	low, high := p.interval(toPeer)
	bias := p.number(toControl)

	switch {
	case high < 1 && high/bias < 1:
		return won
	case low > 1 && low/bias > 1:
		return lost
	default:
		return tied
	}
}

// beatsBoth reports whether a peer's cost is lower than mesh-proxy's and the control's, by more than
// those two differ from each other. It is the rule for results that have no interval.
func beatsBoth(peer, ours, control float64) bool {
	const floatError = 1e-9

	return min(ours, control)-peer > math.Abs(ours-control)+floatError
}

// compareIntervals judges two results of the server benchmarks, which have no control. An overlap is a tie.
func (p *page) compareIntervals(ours, theirs string, d direction) verdict {
	if d == higherIsBetter {
		ours, theirs = theirs, ours
	}

	low, high := p.interval(ours)
	peerLow, peerHigh := p.interval(theirs)

	switch {
	case high < peerLow:
		return won
	case low > peerHigh:
		return lost
	default:
		return tied
	}
}
