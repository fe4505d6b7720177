package meshproxy

import (
	"runtime"
	"testing"
	"testing/synctest"
	"time"
)

func TestSlowCollectionDoesNotDelayShedding(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		finish := make(chan struct{})
		defer close(finish)

		gc, start := &collector{free: func() { <-finish }}, time.Now()
		gc.collect()
		time.Sleep(collectInterval)
		gc.collect()

		waited := time.Since(start) - collectInterval
		if waited != nearInterval {
			t.Errorf("waited for %s, want %s", waited, nearInterval)
		}
	})
}

func TestCollectorGoalExceedsLiveMemory(t *testing.T) {
	live := make([]byte, leastLimit)
	runtime.GC()

	goal := newCollector().goal(leastLimit, leastLimit)
	if goal < leastLimit+leastHeadroom {
		t.Errorf("a goal of %d leaves no room next to %d live bytes", goal, len(live))
	}

	runtime.KeepAlive(live)
}
