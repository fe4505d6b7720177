package pacing

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestPauses(t *testing.T) {
	const batches = 4

	for name, test := range map[string]struct {
		work    time.Duration // per item
		waiters int32
		paused  time.Duration
	}{
		"short loop":     {work: time.Microsecond},
		"long loop":      {work: timeSlice, paused: batches * pause},
		"contended lock": {work: timeSlice, waiters: 1},
		"overdue loop":   {work: maxDelay},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var held Mutex
				held.waiters.Store(test.waiters)

				unpaused := time.Now().Add(batches * clockEvery * test.work)
				for range Each(make([]int, batches*clockEvery), &held) {
					time.Sleep(test.work)
				}

				if paused := time.Since(unpaused); paused != test.paused {
					t.Errorf("paused for %v, want %v", paused, test.paused)
				}
			})
		})
	}
}
