package main

import (
	"errors"
	"slices"
	"testing"
	"time"
)

// milliseconds returns samples in which only the server works.
func milliseconds(values ...float64) (samples []cost) {
	for _, value := range values {
		samples = append(samples, cost{roleServer: time.Duration(value * float64(time.Millisecond))})
	}
	return samples
}

func TestVerdicts(t *testing.T) {
	t.Parallel()

	for _, test := range []struct {
		name          string
		row           row
		large         []float64 // the usual size always costs 1
		elapsed       time.Duration
		enough, fails bool
	}{
		{name: "constant", large: []float64{1, 1.2, 0.9, 1.9}, enough: true},
		{name: "too few rounds", large: []float64{1, 1, 1}},
		{name: "one slow turn needs more rounds", large: []float64{1, 1, 30, 1}},
		{name: "one slow turn is outvoted", large: []float64{1, 1, 30, 1, 1, 1, 1, 1, 1, 1}, enough: true},
		{name: "growth needs more rounds to fail", large: []float64{3, 3, 3, 3}, fails: true},
		{name: "one fast turn doesn't hide growth", large: []float64{3, 3, 1, 3, 3, 3, 3, 3, 3, 3}, enough: true, fails: true},
		{name: "linear", row: row{whole: true}, large: []float64{11, 14}, elapsed: 3 * time.Second, enough: true},
		{name: "quadratic", row: row{whole: true}, large: []float64{90, 110, 95}, elapsed: time.Minute, enough: true, fails: true},
		{
			name: "a router has its own limit", row: row{whole: true, target: routerImport},
			large: []float64{17, 17, 17}, elapsed: time.Minute, enough: true, fails: true,
		},
	} {
		r := result{row: test.row}
		r.samples[usual] = milliseconds(slices.Repeat([]float64{1}, len(test.large))...)
		r.samples[large] = milliseconds(test.large...)

		if enough, err := r.enough(test.elapsed), r.failure(); enough != test.enough || (err != nil) != test.fails {
			t.Errorf("%s: enough is %t, and the failure is %v", test.name, enough, err)
		}
	}
}

func TestGoals(t *testing.T) {
	t.Parallel()

	tenth := goal{applies: func(*result) bool { return true }, baseline: largeRelease, limit: 0.1}

	for _, test := range []struct {
		name               string
		release            []float64 // the large mesh always costs 1
		ownErr, releaseErr error
		verdict            string
		fails              bool
	}{
		{name: "met", release: []float64{20}, verdict: "met"},
		{name: "missed", release: []float64{5}, verdict: "MISSED"},
		{name: "no release", verdict: "not measured"},
		{name: "a lower bound can meet it", release: []float64{20}, releaseErr: errTimeLimit, verdict: "met"},
		{name: "a lower bound can't miss it", release: []float64{5}, releaseErr: errTimeLimit, verdict: "not measured"},
		{name: "a wrong response", release: []float64{20}, ownErr: errors.New("wrong"), verdict: "MISSED", fails: true},
	} {
		r := &result{}
		r.samples[usual], r.samples[large], r.samples[largeRelease] = milliseconds(1), milliseconds(1), milliseconds(test.release...)
		r.errs[large], r.errs[largeRelease] = test.ownErr, test.releaseErr

		if line := tenth.line([]*result{r}); !slices.Contains(line, test.verdict) || (r.failure() != nil) != test.fails {
			t.Errorf("%s: the summary is %q, and the failure is %v", test.name, line, r.failure())
		}
	}
}

// Steady work counts in every window. A burst counts only in windows that are long enough for most of them to contain one.
func TestBackground(t *testing.T) {
	t.Parallel()

	var idle background
	for tick := range 301 {
		steady, bursts := time.Duration(tick)*100*time.Microsecond, time.Duration(tick/100)*50*time.Millisecond
		idle = append(idle, reading{time.Unix(0, 0).Add(time.Duration(tick) * 10 * time.Millisecond), cost{roleServer: steady + bursts}})
	}

	for length, want := range map[time.Duration]time.Duration{
		5 * time.Millisecond:   50 * time.Microsecond,
		100 * time.Millisecond: time.Millisecond,
		time.Second:            60 * time.Millisecond,
		6 * time.Second:        360 * time.Millisecond,
	} {
		if got := idle.during(length).total(); got != want {
			t.Errorf("during %s: got %s, want %s", length, got, want)
		}
	}
}
