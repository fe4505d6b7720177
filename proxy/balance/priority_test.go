package balance_test

import (
	"testing"
	"time"

	"github.com/meshd/meshd/proxy/balance"
)

func TestPriorityReturnsSlowerAfterRelapses(t *testing.T) {
	t.Parallel()
	var p balance.Priority
	now := time.Unix(1e9, 0)
	for _, want := range []time.Duration{5 * time.Second, 6 * time.Second, 8 * time.Second} {
		half, _ := p.Share(now, .5)
		share, _ := p.Share(now, 0)
		if half != .5 || share != 0 {
			t.Fatalf("shares of %v and %v for half of the instances and for none", half, share)
		}
		lost := now
		for share < 1 && now.Sub(lost) < time.Minute {
			now = now.Add(10 * time.Millisecond)
			share, _ = p.Share(now, 1)
		}
		if got := now.Sub(lost).Round(time.Second); got != want {
			t.Errorf("all is back after %s, want %s", got, want)
		}
	}
}

// TestPrioritySettles: the latency at home grows with the share that stays there.
func TestPrioritySettles(t *testing.T) {
	t.Parallel()
	const bound = 100 * time.Millisecond
	var p balance.Priority
	now := time.Unix(1e9, 0)
	for _, phase := range []struct {
		loaded, peer time.Duration
		low, high    float64
	}{{2 * bound, bound / 2, .35, .5}, {100 * bound, bound / 2, .04, .06}, {bound / 2, bound / 2, 1, 1}, {2 * bound, 5 * bound, 1, 1}, {5 * bound, bound / 2, .14, .21}} {
		for i := range 3000 {
			now = now.Add(10 * time.Millisecond)
			share, _ := p.Share(now, 1)
			if i >= 1000 && (share < phase.low || share > phase.high) {
				t.Fatalf("%+v: a share of %.2f after %d ms", phase, share, 10*i)
			}
			p.Answered(now, time.Duration(share*float64(phase.loaded)), bound)
			p.StoodIn(balance.Outcome{Now: now, Latency: phase.peer})
		}
	}
}
