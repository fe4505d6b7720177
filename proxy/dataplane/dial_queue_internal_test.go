package dataplane

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"
)

func TestDialQueueWaitsWhileAttemptsSucceed(t *testing.T) {
	t.Parallel()

	synctest.Test(t, func(t *testing.T) {
		const interval = 6 * time.Second
		e := &endpoint{dials: make(chan struct{}, 1)}
		e.dials <- struct{}{}

		time.AfterFunc(time.Minute, func() { <-e.dials })
		if err := e.takeDialSlot(t.Context(), interval); err != nil {
			t.Errorf("behind a long burst: %v", err)
		}

		e.history.timedOut.Store(true)
		start := time.Now()
		err := e.takeDialSlot(t.Context(), interval)
		if took := time.Since(start); !errors.Is(err, errOverflow) || took != interval {
			t.Errorf("behind attempts that time out: got %v after %s", err, took)
		}
	})
}
