// Package trafficstop detects that steady traffic has stopped, using the hosts' traffic history.
//
// A Run follows one time series. meshctl explain builds one on demand for a pair of services, and the leader keeps
// two for each site of an ingress gateway. See DESIGN.md.
package trafficstop

import (
	"slices"
	"time"
)

// levelSteps is the number of steps whose median is a run's usual level.
const levelSteps = 5

// A Rule defines steady traffic: at least MinCalls over MinDuration, with no pause longer than MaxGap.
type Rule struct {
	MinCalls            uint64
	MinDuration, MaxGap time.Duration
	// MinLevel, if set, is the minimum median of the calls in the latest steps. A run that has reached it outlasts
	// any pause, and ignores steps with less than a tenth of that median, because some of a scanner's requests succeed.
	MinLevel uint64
}

// A Step is the calls in one interval of a time series.
type Step struct {
	Start, End time.Time
	Calls      uint64
}

// A Run is the latest stretch of calls in a time series. If it is steady, the traffic has been stopped since its End.
type Run struct {
	Rule Rule
	// Step spans the whole run.
	Step

	latest [levelSteps]uint64 // the calls in each step, oldest first
	strays uint64             // the ignored calls since End
}

// Add adds the next step that has calls.
func (r *Run) Add(step Step) {
	level := r.level()
	if 10*step.Calls < level {
		r.strays += step.Calls
		return
	}

	if level == 0 && step.Start.Sub(r.End) > r.Rule.MaxGap {
		*r = Run{Rule: r.Rule, Step: Step{Start: step.Start}}
	}

	copy(r.latest[:], r.latest[1:])
	r.latest[levelSteps-1], r.strays = step.Calls, 0

	r.Calls += step.Calls
	if step.End.After(r.End) {
		r.End = step.End
	}
}

// Steady reports whether the run meets its rule.
func (r *Run) Steady() bool {
	return r.Calls >= r.Rule.MinCalls && r.End.Sub(r.Start) >= r.Rule.MinDuration && r.median() >= r.Rule.MinLevel
}

// level returns the usual calls per step, or 0 if the run isn't steady or its rule has no MinLevel.
func (r *Run) level() uint64 {
	if r.Rule.MinLevel == 0 || !r.Steady() {
		return 0
	}

	return r.median()
}

func (r *Run) median() uint64 {
	sorted := r.latest
	slices.Sort(sorted[:])

	return sorted[levelSteps/2]
}
