package check

import (
	"os"
	"testing"
	"time"
)

// Full reports whether the environment has FULL=1. Tests then run at their full sizes and
// assert their timing targets, which needs a quiet machine and -parallel 1.
func Full() bool { return os.Getenv("FULL") == "1" }

// Size returns full if [Full] is true, and usual otherwise.
func Size[T any](usual, full T) T {
	if Full() {
		return full
	}
	return usual
}

// Sampling reports whether a test may run only a sample of its cases, as in make test. The race
// detector also runs with -short, but it needs every case, because each takes other paths through the
// code. Call it from a test, because flags aren't parsed yet when package variables are initialized.
func Sampling() bool { return testing.Short() && !raceEnabled }

// Quick returns short if [Sampling] is true, and long otherwise.
func Quick[T any](short, long T) T {
	if Sampling() {
		return short
	}

	return long
}

// Sweep is like [Quick], but also returns short under the race detector. Use it for simulations whose long
// form varies the numbers, but runs the same goroutines.
func Sweep[T any](short, long T) T {
	if raceEnabled {
		return short
	}

	return Quick(short, long)
}

// Long skips a test if [Sampling] is true. shortVariant names the test that stands in for it.
func Long(tb testing.TB, shortVariant string) {
	tb.Helper()

	if Sampling() {
		tb.Skipf("needs make test LONG=1; the short variant is %s", shortVariant)
	}
}

// Target fails the test if something took longer than its target. It does nothing unless
// [Full] is true, because elapsed time on a busy machine says nothing about the product.
func Target(tb testing.TB, what string, took, target time.Duration) {
	tb.Helper()
	if Full() && took > target {
		tb.Errorf("%s took %s, want at most %s", what, took, target)
	}
}

// Retry calls try until it succeeds, and ends the test if that takes longer than [Timeout].
func Retry(tb testing.TB, what string, try func() error) {
	tb.Helper()
	Within(tb, Timeout, what, func() string {
		if err := try(); err != nil {
			return "the last attempt failed: " + err.Error()
		}
		return ""
	})
}
