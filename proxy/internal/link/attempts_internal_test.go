package link

import (
	"context"
	"testing"
	"testing/synctest"
	"time"
)

func TestQueueWaitsWhileAttemptsSucceed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		attempts := &Attempts{slots: make(chan struct{}, 1)}
		attempts.slots <- struct{}{}

		time.AfterFunc(time.Minute, func() { <-attempts.slots })
		if err := attempts.start(t.Context(), time.Second); err != nil {
			t.Errorf("behind a long burst: %v", err)
		}

		attempts.Record(context.DeadlineExceeded)
		start := time.Now()

		err := attempts.start(t.Context(), time.Second)
		if took := time.Since(start); !IsTimeout(err) || took != time.Second {
			t.Errorf("behind attempts that time out: got %v after %s", err, took)
		}
	})
}
