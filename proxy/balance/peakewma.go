package balance

import (
	"cmp"
	"math"
	"slices"
	"sync/atomic"
	"time"
)

const (
	// decayTime is how long an estimate takes to decay to 1/e. unknownLatency is assumed for an endpoint that hasn't responded yet.
	// Both values match Linkerd's.
	decayTime      = 10 * time.Second
	unknownLatency = 30 * time.Millisecond
	// peakRetention is the maximum fraction of a peak that remains after one faster response.
	peakRetention = .75
	// failurePenalty is the least latency that a failure counts as. Failures are fast, and would attract requests otherwise.
	failurePenalty = 5 * time.Second
	// An endpoint counts as slower than another if its latency exceeds slowerFactor times the other's plus slowerSlack. Smaller
	// differences are noise, and would override the weights.
	slowerFactor = 2
	slowerSlack  = 2 * time.Millisecond
	// A failure, or a recheck that is still slow, adds backoffStep to probeBackoff; any other response subtracts 1. Each step
	// doubles the number of turns that it skips before the next recheck, up to maxPasses.
	backoffStep     = 16
	maxProbeBackoff = 10 * backoffStep
	maxPasses       = 1 << (maxProbeBackoff / backoffStep) / 4
)

// latency is the part of a State that estimates response time. The estimate jumps to a peak immediately, and falls as an exponentially
// weighted moving average. One of two concurrent updates may be lost, which is acceptable for an estimate.
type latency struct {
	estimate     atomic.Int64 // nanoseconds; 0 if there is none
	measured     atomic.Int64 // unix nanoseconds
	failed       atomic.Int64 // unix nanoseconds: the last failure
	bar          atomic.Int64 // during a recheck, the latency above which it is still slow; otherwise 0
	probeBackoff atomic.Int32
	passes       atomic.Int32 // turns that it lost since the last recheck
}

func (l *latency) observe(o *Outcome) {
	now, sample, failed := o.Now.UnixNano(), int64(max(o.Latency, 1)), o.Result != Success
	newFailure := failed && o.began() >= min(l.failed.Load(), now) // requests that fail together are one failure
	if failed {
		sample = max(sample, int64(failurePenalty))
		l.failed.Store(now)
	}
	age, bar := now-l.measured.Swap(now), l.bar.Load()
	if probeBackoff := l.probeBackoff.Load(); newFailure || bar != 0 && sample > bar {
		l.probeBackoff.Store(min(probeBackoff+backoffStep, maxProbeBackoff))
	} else if probeBackoff > 0 && !failed {
		l.probeBackoff.Store(probeBackoff - 1)
	}
	if bar != 0 { // a recheck replaces the estimate
		l.bar.Store(0)
	} else if above := l.estimate.Load() - sample; above > 0 {
		sample += int64(float64(above) * min(peakRetention, decay(age)))
	}
	l.estimate.Store(sample)
}

func (l *latency) forget() {
	l.estimate.Store(0)
	l.probeBackoff.Store(0)
	l.bar.Store(0)
}

// decay returns how much of an estimate is left at an age.
func decay(age int64) float64 {
	if age < int64(decayTime/100) {
		return 1
	}
	return math.Exp(-float64(age) / float64(decayTime))
}

// against returns how many times slower the endpoint is than other, or 1 if it is not clearly slower. bar is the latency threshold
// for counting as slower.
func (l *latency) against(other *latency, now int64) (ratio float64, bar int64) {
	own, base := l.estimate.Load(), cmp.Or(other.estimate.Load(), int64(unknownLatency))
	bar = slowerFactor*base + int64(slowerSlack)
	if own > bar {
		if faded := float64(own) * decay(now-l.measured.Load()); faded > float64(bar) {
			return faded / float64(base), bar
		}
	}
	return 1, bar
}

// recheck records that a slow endpoint lost its turn, and reports whether it should get the request anyway. With decay alone, one
// failure would cost a 1 ms endpoint all its traffic for over a minute, and a broken endpoint would never fail often enough to be
// ejected.
func (l *latency) recheck(bar int64) bool {
	wait := int32(1) << (l.probeBackoff.Load() / backoffStep) / 4
	if l.bar.Load() != 0 { // the last one has no outcome yet, and may never get one
		wait = maxPasses
	}
	if l.passes.Add(1) <= wait {
		return false
	}
	l.passes.Store(0)
	l.bar.Store(bar)
	return true
}

// cheaper returns whichever of two random candidates has the lower cost: latency² × (outstanding requests + 1) ÷ weight. Without the
// square, one of two endpoints that is ten times slower would get 1 % of a heavy load, and so set the 99th percentile.
func (p *Pool) cheaper(a, b int, now int64) int {
	la, lb := &p.state(a).latency, &p.state(b).latency
	ratioA, bar := la.against(lb, now)
	ratioB, _ := lb.against(la, now)
	if ratioA == ratioB {
		return p.lessLoaded(a, b, now)
	}
	cost := func(i int, ratio float64) float64 {
		return ratio * ratio * float64(p.state(i).Outstanding()+1) / float64(p.current(i, now))
	}
	if cost(a, ratioA) <= cost(b, ratioB) || ratioA > 1 && la.recheck(bar) {
		return a
	}
	return b
}

// startAtMedian gives endpoints that have not answered yet the median of the others' estimates.
func startAtMedian(candidates []Candidate) {
	var known []int64
	var measured int64
	for _, c := range candidates {
		if estimate := c.State.latency.estimate.Load(); estimate != 0 {
			known, measured = append(known, estimate), max(measured, c.State.latency.measured.Load())
		}
	}
	if len(known) == 0 {
		return
	}
	slices.Sort(known)
	for _, c := range candidates {
		if c.State.latency.estimate.CompareAndSwap(0, known[(len(known)-1)/2]) {
			c.State.latency.measured.Store(measured)
		}
	}
}
