package alert

import (
	"maps"
	"slices"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy/flow/tally"
)

const (
	// leastForBaseline is the number of past calls that a comparison needs.
	leastForBaseline = 15
	// Calls are far slower than usual if half of them take latencyFactor times the usual median, and latencyMargin longer. The same applies
	// if tailShare of them take latencyFactor times the usual 99th percentile, and tailMargin longer.
	latencyFactor, latencyMargin = 4, 100 * time.Millisecond
	tailShare, tailMargin        = 0.1, 500 * time.Millisecond
	// Errors are far above the usual if there are leastUnusual of them, which are unusualShare of the calls and errorFactor times as
	// frequent as before.
	leastUnusual, unusualShare, errorFactor = 10, 0.01, 10
)

// A pair is a caller and its dependency.
type pair struct{ from, to spiffe.ID }

// A baseline is the usual traffic of a pair.
type baseline struct {
	sample
	// tolerated holds the failed calls of the periods in which the caller still served all of its own.
	tolerated fraction
	// harmful holds the failed calls that the caller's own errors match.
	harmful fraction
}

func (b *baseline) known() bool { return b.Latency.Count() >= leastForBaseline }

// errorRate estimates the usual share of errors. Until there are many calls, it assumes one error in 300.
func (b *baseline) errorRate() float64 { return ratio(b.Errors+1, b.Calls()+300) }

// slowMedian is the latency above which a median is far above the usual. The 90th percentile allows for a shift between cheap and
// expensive calls.
func (b *baseline) slowMedian() time.Duration {
	return max(b.shiftedMedian(), 2*b.Latency.Quantile(0.9))
}

// shiftedMedian is slowMedian without regard to the tail.
func (b *baseline) shiftedMedian() time.Duration {
	median := b.Latency.Quantile(0.5)
	return max(latencyFactor*median, median+latencyMargin)
}

func (b *baseline) slowTail() time.Duration {
	tail := b.Latency.Quantile(0.99)
	return max(latencyFactor*tail, tail+tailMargin)
}

// farSlower reports whether a sample's latency is far above the baseline.
func (b *baseline) farSlower(s *sample) bool {
	return b.known() && (s.share(b.slowMedian()).rate() >= 0.5 || s.share(b.slowTail()).rate() >= tailShare)
}

// farMore reports whether bad of all calls is far more than the usual number in the baseline.
func (b *baseline) farMore(bad, all, usual uint64) bool {
	return b.Calls() >= leastForBaseline && ratio(bad, all) >= max(unusualShare, errorFactor*ratio(usual+1, b.Calls()))
}

// learn adds a later period, unless it was an incident, which must not become the norm while it lasts.
func (b *baseline) learn(s *sample) {
	unusual := func(bad, usual uint64) bool { return bad >= leastForMedian && b.farMore(bad, s.Calls(), usual) }
	// A long tail hides a slowdown from farSlower. If nearly all calls are slow, it is more than a different mix of calls.
	shifted := b.known() && s.share(b.shiftedMedian()).rate() >= 0.9
	if !b.farSlower(s) && !shifted && !unusual(s.failed(), b.failed()) && !unusual(s.ClientErrors, b.ClientErrors) {
		b.add(s)
	}
}

type baselines map[pair]*baseline

// at returns the value of a key, and creates it if necessary.
func at[K comparable, V any](m map[K]*V, key K) *V {
	value := m[key]
	if value == nil {
		value = new(V)
		m[key] = value
	}
	return value
}

// A baselineReader collects a time series of edges.
type baselineReader struct {
	periods map[int64]map[pair]*bothSides
	tcp     map[pair]bool
	budget  rowBudget
}

type bothSides struct{ caller, destination sample }

func newBaselineReader(maxRows int) *baselineReader {
	return &baselineReader{
		periods: map[int64]map[pair]*bothSides{}, tcp: map[pair]bool{}, budget: rowBudget{left: maxRows},
	}
}

// sink is a tally.Sink.
func (r *baselineReader) sink(from, to spiffe.ID) tally.RowFunc {
	var both *bothSides // of the period at start, which is the only one in a large mesh
	var start int64

	return func(k *tally.Key, v *tally.Value) {
		if both == nil || k.Time != start {
			if r.periods[k.Time] == nil && r.budget.left > 0 {
				r.periods[k.Time] = map[pair]*bothSides{}
			}
			both, start = atWithin(&r.budget, r.periods[k.Time], pair{from, to}), k.Time
		}
		if both == nil {
			return
		}

		sideOf(k, &both.caller, &both.destination).addRow(k, v)
		if v.Sessions > 0 {
			r.tcp[pair{from, to}] = true
		}
	}
}

// baselines summarizes the time series.
func (r *baselineReader) baselines() baselines {
	periods, tcp := r.periods, r.tcp
	all := baselines{}
	for _, start := range slices.Sorted(maps.Keys(periods)) {
		inbound := map[spiffe.ID]fraction{}
		for p, both := range periods[start] {
			s := experienced(both.caller, both.destination, tcp[p])
			inbound[p.to] = inbound[p.to].plus(s.share(errorsOnly))
		}
		for p, both := range periods[start] {
			s, b := experienced(both.caller, both.destination, tcp[p]), at(all, p)
			b.learn(&s)
			b.tolerated = b.tolerated.plus(toleratedFailures(inbound[p.from], &s))
			b.harmful = b.harmful.plus(matchedFailures(inbound[p.from], &s))
		}
	}
	return all
}

// toleratedFailures returns a service's failed outbound calls if it still served its inbound calls, and nothing otherwise.
func toleratedFailures(inbound fraction, outbound *sample) fraction {
	failed := fractionOf(outbound.failed(), outbound.Calls())
	if exposed := min(failed.bad, inbound.calls); exposed < leastForMedian || 10*inbound.bad >= exposed {
		return fraction{}
	}
	return failed
}

// matchedFailures returns a service's errors among the inbound calls that may have made one of its failed outbound calls.
func matchedFailures(inbound fraction, outbound *sample) fraction {
	exposed := min(float64(outbound.failed()), inbound.calls)

	return fraction{min(inbound.bad, exposed), exposed}
}

// mergeBaselines combines the baselines of several periods, oldest first. Only the newest says what callers tolerate.
func mergeBaselines(periods []period) baselines {
	all := baselines{}
	for _, period := range periods {
		for p, b := range period.baselines {
			sum := at(all, p)
			sum.learn(&b.sample)
			sum.tolerated, sum.harmful = b.tolerated, b.harmful
		}
	}
	return all
}
