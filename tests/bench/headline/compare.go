package headline

import "github.com/meshd/meshd/tests/bench/figure"

// verdict is the result of comparing meshd with a peer.
type verdict string

const (
	tied      verdict = "tie"
	won       verdict = "win"
	lost      verdict = "loss"
	undecided verdict = figure.Inconclusive
)

// direction is the sign that turns a metric into a cost.
type direction float64

const (
	lowerIsBetter  direction = 1
	higherIsBetter direction = -1
)

// compareRatio judges the ratio of mesh-proxy's result to a peer's. The page has already checked the samples and the control.
func (p *page) compareRatio(cell string, d direction) verdict {
	if cell == figure.Missing || cell == figure.Inconclusive {
		return undecided
	}

	const parity = "1 (1 to 1)"

	return p.compareIntervals(cell, parity, d)
}

// compareIntervals judges two results with intervals. An overlap is a tie.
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
