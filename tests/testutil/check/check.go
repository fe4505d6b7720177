// Package check has the assertions that tests in many packages share.
package check

import (
	"runtime"
	"slices"
	"testing"
	"time"
)

// Timeout bounds how long a test waits for something that must happen. It only ends a test
// that hangs, so it is far longer than even a busy machine needs.
const Timeout = 2 * time.Minute

// Must returns v, and panics if err isn't nil. It is for fixtures that can't be expected to fail.
func Must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

// NoError ends the test if err isn't nil.
func NoError(tb testing.TB, err error) {
	tb.Helper()
	if err != nil {
		tb.Fatal(err)
	}
}

// Eventually polls until ok returns true, and ends the test if that takes longer than [Timeout].
func Eventually(tb testing.TB, what string, ok func() bool) {
	tb.Helper()
	Within(tb, Timeout, what, func() string {
		if ok() {
			return ""
		}
		return "the condition is still false"
	})
}

// Within polls until problem returns "", and returns how long that took. After limit, it ends
// the test with the last problem. It always polls once more after the limit has passed, so a
// test that was merely descheduled doesn't fail.
func Within(tb testing.TB, limit time.Duration, what string, problem func() string) time.Duration {
	tb.Helper()
	start := time.Now()
	for interval := time.Millisecond; ; interval = min(2*interval, 20*time.Millisecond) {
		late := time.Since(start) > limit
		polled := time.Now()
		last := problem()
		if last == "" {
			return time.Since(start)
		}
		if late {
			tb.Fatalf("%s: not within %s: %s", what, limit, last)
		}
		// A poll that starts a program is expensive, so it gets at most a fifth of a long wait.
		<-time.After(max(interval, min(4*time.Since(polled), time.Since(start)/2, 250*time.Millisecond)))
	}
}

// Allocations returns how many allocations the process makes per request, where batch sends the given number of
// requests. It is the median of a fixed number of batches.
func Allocations(requests int, batch func()) float64 {
	const warmup, samples = 2, 7

	// Timers allocate too: about 35 times a second for a pair of proxies, and a test may run several pairs. On a
	// starved machine, they fire during most batches, so the median alone doesn't exclude them.
	const timerAllocationsPerSecond = 200

	// Each processor has its own part of a sync.Pool.
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))

	for range warmup {
		batch()
	}

	var before, after runtime.MemStats
	counts := make([]float64, samples)
	for i := range counts {
		started := time.Now()
		runtime.ReadMemStats(&before)
		batch()
		runtime.ReadMemStats(&after)

		timers := timerAllocationsPerSecond * time.Since(started).Seconds()
		counts[i] = max(0, float64(after.Mallocs-before.Mallocs)-timers)
	}

	slices.Sort(counts)

	return counts[samples/2] / float64(requests)
}
