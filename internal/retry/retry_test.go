package retry_test

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/internal/retry"
)

func TestBackoff(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		// The jitter must apply to each delay without affecting the next one.
		b := retry.Backoff{Min: time.Second, Max: 5 * time.Second, Jitter: func(d time.Duration) time.Duration { return 10 * d }}
		for range 2 {
			for _, want := range []float64{10, 20, 40, 50, 50} {
				start := time.Now()
				if alive := b.Wait(t.Context()); !alive || time.Since(start).Seconds() != want {
					t.Errorf("Wait = %t after %v, want true after %vs", alive, time.Since(start), want)
				}
			}
			b.Reset()
		}
	})
}

func TestSleepEndsWithItsContext(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		start := time.Now()
		if alive := retry.Sleep(ctx, time.Hour); alive || time.Since(start) != time.Second {
			t.Errorf("Sleep = %t after %v, want false after 1s", alive, time.Since(start))
		}
		if retry.Sleep(ctx, 0) {
			t.Error("Sleep reports that a canceled context is alive")
		}
	})
}

func TestJitterBounds(t *testing.T) {
	t.Parallel()
	for _, d := range []time.Duration{0, 1, 8, time.Minute} {
		for range 200 {
			equal, spread, full := retry.EqualJitter(d), retry.Spread(d), retry.FullJitter(d)
			if equal < d/2 || equal > d || spread < d/2 || spread > d+d/2 || full < 0 || full > d {
				t.Fatalf("for %v: EqualJitter = %v, Spread = %v, FullJitter = %v", d, equal, spread, full)
			}
		}
	}
}
