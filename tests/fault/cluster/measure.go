package cluster

import (
	"slices"
	"time"

	"github.com/meshd/meshd/tests/testutil/check"
)

// Measured reports some durations, and asserts targets for their median and their 99th percentile.
// Like Count and Share, it is a benchmark, and does nothing without FULL=1.
func (r *Run) Measured(what string, took []time.Duration, p50, p99 time.Duration) {
	r.Helper()
	if !check.Full() {
		return
	}
	if len(took) == 0 {
		r.Errorf("%s: nothing was measured", what)
		return
	}
	took = slices.Sorted(slices.Values(took))
	at := func(percent int) time.Duration { return took[(len(took)-1)*percent/100] }
	worst := took[len(took)-1]
	if len(took) >= 50 {
		worst = at(99)
	}
	r.verdict(at(50) <= p50 && worst <= p99, "%s: median %s, p99 %s of %d (targets %s, %s)", what,
		at(50).Round(time.Millisecond), worst.Round(time.Millisecond), len(took), p50, p99)
}

// Count asserts that something happened at most target times.
func (r *Run) Count(what string, n, target int) {
	r.Helper()
	r.verdict(n <= target, "%s: %d (target %d)", what, n, target)
}

// Share asserts that part is at least target percent of whole.
func (r *Run) Share(what string, part, whole float64, target int) {
	r.Helper()
	percent := 0
	if whole > 0 {
		percent = int(100 * part / whole)
	}
	r.verdict(percent >= target, "%s: %d %% (%.0f of %.0f; target %d %%)", what, percent, part, whole, target)
}

func (r *Run) verdict(met bool, format string, args ...any) {
	r.Helper()
	switch {
	case !check.Full():
	case met:
		r.Logf("measured "+format, args...)
	default:
		r.Errorf("missed the target for "+format, args...)
	}
}
