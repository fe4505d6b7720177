package main

import (
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/meshd/meshd/tests/bench/figure"
)

// How long a row is sampled. A round is one turn in each world.
const (
	// warmupLimit is the longest first round that is discarded. In a longer one, cold caches make little difference.
	warmupLimit = time.Second
	// A row gets minRounds, or targetRounds if the summary reports it, or slowRounds if it has taken more than slowRow.
	minRounds    = 4
	targetRounds = 9
	slowRounds   = 2
	slowRow      = 2 * time.Second
	// A row fails only after failRounds, or after maxFailingRowTime.
	failRounds        = 7
	maxFailingRowTime = 20 * time.Second
	// An unclear row gets up to maxRounds, within maxRowTime.
	maxRounds  = 41
	maxRowTime = 8 * time.Second
)

// A result is a row with its measurements.
type result struct {
	row

	index int
	// samples has the cost of one operation in each round.
	samples [subjectCount][]cost
	errs    [subjectCount]error
}

// dropWarmup discards the first round, except where it is all that there will be.
func (r *result) dropWarmup() {
	for s := range subjectCount {
		if r.errs[s] == nil && r.spent(s) < warmupLimit {
			r.samples[s] = nil
		}
	}
}

// spent returns the CPU time of a subject's samples.
func (r *result) spent(s subject) (sum time.Duration) {
	for _, sample := range r.samples[s] {
		sum += sample.total()
	}
	return sum
}

// totals returns a subject's samples in milliseconds. Subtracting background work can leave zero, which no ratio could use.
func (r *result) totals(s subject) []float64 {
	totals := make([]float64, len(r.samples[s]))
	for i, sample := range r.samples[s] {
		totals[i] = max(sample.total(), time.Microsecond).Seconds() * 1000
	}
	return totals
}

// ratio compares two subjects round by round, so that drift in the machine's speed cancels out. N is 0 if either has no sample.
func (r *result) ratio(a, b subject) figure.Estimate {
	return figure.Of(figure.Ratios(r.totals(a), r.totals(b)))
}

func (r *result) growth() figure.Estimate { return r.ratio(large, usual) }

func (r *result) timedOut(s subject) bool { return errors.Is(r.errs[s], errTimeLimit) }

// enough reports whether sampling can stop. The verdict always uses every sample.
func (r *result) enough(elapsed time.Duration) bool {
	want := minRounds
	switch {
	case elapsed > slowRow && r.target == noTarget, elapsed > maxRowTime:
		want = slowRounds
	case r.target != noTarget:
		want = targetRounds
	}

	switch growth := r.growth(); {
	case growth.N < want:
		return false
	case growth.High <= r.maxGrowth():
		return true
	case growth.Low > r.maxGrowth() && growth.N >= failRounds:
		return true
	case growth.Median > r.maxGrowth() && growth.N < failRounds:
		return growth.N > slowRounds && elapsed > maxFailingRowTime
	default:
		return growth.N >= maxRounds || elapsed > maxRowTime && growth.N > slowRounds
	}
}

// failure returns why the row fails the benchmark, or nil. The release may lack an operation, or be too slow.
func (r *result) failure() error {
	if err := errors.Join(r.errs[:largeRelease]...); err != nil {
		return err
	}
	if growth := r.growth().Median; growth > r.maxGrowth() {
		return fmt.Errorf("grows %.1f times, and the limit is %.0f", growth, r.maxGrowth())
	}

	return nil
}

// summary describes the result in a few words.
func (r *result) summary() string {
	if err := errors.Join(r.errs[:]...); err != nil {
		return err.Error()
	}
	if len(r.samples[large]) == 0 {
		return r.figure(usual) + " ms"
	}

	return fmt.Sprintf("%s to %s ms (%s)", r.figure(usual), r.figure(large), strings.Join(r.parts(), ", "))
}

// failures returns an error that lists the rows that fail.
func failures(results []*result) error {
	var all []error
	for _, r := range results {
		if err := r.failure(); err != nil {
			all = append(all, fmt.Errorf("  %s: %w", r.id(), err))
		}
	}
	if len(all) == 0 {
		return nil
	}

	return fmt.Errorf("%d of %d rows failed:\n%w", len(all), len(results), errors.Join(all...))
}
