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

func TestOnlySmallActiveProxyCollectsLessOften(t *testing.T) {
	active, idle := make(chan struct{}), make(chan struct{})
	close(active)

	for _, row := range []struct {
		name        string
		used, limit int64
		activity    chan struct{}
		want        int
	}{
		{"no limit", 8 << 20, 0, active, relaxedGCPercent},
		{"generous limit", 8 << 20, 128 << 20, active, relaxedGCPercent},
		{"tight limit", 8 << 20, 64 << 20, active, defaultGCPercent},
		{"large", 32 << 20, 0, active, defaultGCPercent},
		{"idle", 8 << 20, 0, idle, defaultGCPercent},
	} {
		if got := gcPercent(row.used, row.limit, row.activity); got != row.want {
			t.Errorf("%s: GOGC is %d, want %d", row.name, got, row.want)
		}
	}
}
