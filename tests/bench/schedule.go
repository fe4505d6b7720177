package main

import (
	"cmp"
	"math"
	"slices"
	"time"
)

const (
	// maxUrgentSamples ends the precedence of an inconclusive row, so that it can't starve the others.
	maxUrgentSamples = 16
	// maxWidth caps the weight of a noisy row for the same reason. It is in multiples of the tolerance.
	maxWidth = 4
	// keyWeight is how much more the width of a key row's intervals counts.
	keyWeight = 3
	// A row that only fails isn't retried once it has used 1/failingShare of the run.
	failingShare = 12
)

// nextRow returns the row to sample next, or nil if the run is over. The choice never depends on who wins.
//
// Rows reach the minimum one after the other, so a run that is too short loses a few rows instead of all.
func (o options) nextRow(results []*rowResult, left time.Duration) *rowResult {
	var key, others []*rowResult
	for _, r := range results {
		switch {
		case !o.canSample(r, left):
		case r.row.key:
			key = append(key, r)
		default:
			others = append(others, r)
		}
	}

	candidates := slices.Concat(key, others)
	if len(candidates) == 0 {
		return nil
	}

	for _, urgent := range []func(*rowResult) bool{(*rowResult).lacksSamples, (*rowResult).lacksAgreement} {
		if i := slices.IndexFunc(candidates, urgent); i >= 0 {
			return candidates[i]
		}
	}

	return slices.MaxFunc(candidates, func(a, b *rowResult) int { return cmp.Compare(a.benefit(), b.benefit()) })
}

// canSample reports whether a row still works, and has time for another sample.
func (o options) canSample(r *rowResult, left time.Duration) bool {
	if r.failures[meshName] >= maxFailures || r.failures[controlName] >= maxFailures || r.lastTook >= left {
		return false
	}

	if r.row.single() && len(r.Samples) > 0 {
		return false
	}
	if len(r.Samples) == 0 && len(r.Failed) > 0 && r.Took > o.total/failingShare {
		return false
	}

	return o.limit == 0 || len(r.Samples) == 0 || r.Took+r.lastTook/2 < o.limit
}

func (r *rowResult) lacksSamples() bool {
	if r.row.single() {
		return len(r.Samples) == 0
	}
	return len(r.Samples) < minSamples
}

func (r *rowResult) lacksAgreement() bool {
	return len(r.Samples) < maxUrgentSamples && slices.ContainsFunc(r.row.metrics(), func(m metric) bool { return !r.controlAgrees(m) })
}

// benefit estimates how much one more second narrows the row's widest interval.
// An interval's squared width is inversely proportional to the time spent on it.
func (r *rowResult) benefit() float64 {
	var widest float64
	for _, m := range r.row.metrics() {
		if !r.controlAgrees(m) {
			widest = maxWidth
			break
		}

		c, found := r.compareWithBest(m)
		if !found || c.outcome == inconclusive {
			c = r.compare(controlName, m)
		}
		width := math.Log(c.ratio.High/c.ratio.Low) / m.tolerance
		widest = max(widest, min(width, maxWidth))
	}

	if r.row.key {
		widest *= keyWeight
	}

	return widest * widest / r.Took.Seconds()
}
