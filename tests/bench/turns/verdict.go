package turns

import (
	"fmt"
	"math"

	"github.com/meshd/meshd/tests/bench/figure"
)

const (
	// MaxLoss is how much more CPU time than the baseline a candidate may use.
	MaxLoss = 0.03
	// MaxControlError is how far the control may be from the baseline, which is the same program.
	MaxControlError = 0.02

	// minSamples is the fewest samples that support a verdict.
	minSamples = 8
	// settledSamples is the fewest samples after which a run may stop early.
	settledSamples = 20
)

// Verdict is the outcome of a comparison. Of several verdicts, the greatest is the overall one.
type Verdict int

// The verdicts.
const (
	Pass Verdict = iota
	Inconclusive
	Fail
)

// Comparison has the costs of a candidate and of a control, as ratios to the baseline's.
type Comparison struct{ Candidate, Control figure.Estimate }

// Compare takes the costs of the three contenders, with one sample for each restart of the processes.
func Compare(baseline, control, candidate []float64) Comparison {
	return Comparison{
		Candidate: figure.OfRatios(figure.Ratios(candidate, baseline)),
		Control:   figure.OfRatios(figure.Ratios(control, baseline)),
	}
}

// Verdict judges the candidate, and says why. It passes or fails only if the control is accurate,
// and the candidate's whole confidence interval is on one side of the limit.
func (c Comparison) Verdict() (Verdict, string) {
	switch {
	case min(c.Candidate.N, c.Control.N) < minSamples:
		return Inconclusive, fmt.Sprintf("inconclusive: fewer than %d samples", minSamples)
	case math.Abs(c.Control.Median-1) > MaxControlError:
		return Inconclusive, fmt.Sprintf("inconclusive: the control is off by more than %.0f %%", 100*MaxControlError)
	case c.Candidate.High <= 1+MaxLoss:
		return Pass, "pass"
	case c.Candidate.Low > 1+MaxLoss:
		return Fail, fmt.Sprintf("FAIL: %.1f %% slower", 100*(c.Candidate.Median-1))
	default:
		return Inconclusive, fmt.Sprintf("inconclusive: the interval includes the limit of %.2f", 1+MaxLoss)
	}
}

// Settled reports whether a run can stop early. A run that asks after every sample gets many
// chances to be lucky, so this demands more than [Comparison.Verdict]: the control's whole interval
// must be accurate, and the candidate's interval must decide even at twice its width.
func (c Comparison) Settled() bool {
	if c.Control.N < settledSamples || c.Control.Low < 1-MaxControlError || c.Control.High > 1+MaxControlError {
		return false
	}
	e := &c.Candidate
	e.Low, e.High = 2*e.Low-e.Median, 2*e.High-e.Median
	verdict, _ := c.Verdict()
	return verdict != Inconclusive
}
