package link

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/proxy/internal/waitq"
)

func TestQueueWaitsWhileAttemptsSucceed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		attempts := &Attempts{active: maxAttempts}

		time.AfterFunc(time.Minute, attempts.finish)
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

func TestWindow(t *testing.T) {
	const ms = time.Millisecond

	for name, tc := range map[string]struct {
		roundTrip, later time.Duration
		setups           []time.Duration // all end at the same time
		want             int
	}{
		"congested":             {setups: []time.Duration{400 * ms, 400 * ms, 400 * ms}, want: minAttempts},
		"recovering":            {setups: []time.Duration{400 * ms, 400 * ms, 400 * ms, ms, ms}, want: minAttempts + 2},
		"expired":               {setups: []time.Duration{400 * ms, 400 * ms, 400 * ms}, later: time.Minute, want: maxAttempts},
		"packet loss":           {setups: []time.Duration{ms, 400 * ms, 400 * ms, 400 * ms}, want: maxAttempts},
		"distant":               {setups: []time.Duration{200 * ms, 200 * ms, 200 * ms}, roundTrip: 80 * ms, want: maxAttempts},
		"distant and congested": {setups: []time.Duration{400 * ms, 400 * ms, 400 * ms}, roundTrip: 80 * ms, want: minAttempts + 80},
	} {
		var w window

		now := time.Now()
		for _, took := range tc.setups {
			w.observe(now.Add(-took), now, tc.roundTrip)
		}

		if got := w.limit(now.Add(tc.later)); got != tc.want {
			t.Errorf("%s: the limit is %d, want %d", name, got, tc.want)
		}
	}
}

func TestOverdueHandshakesReduceTheLimitOnlyForALiveEndpoint(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var attempts Attempts
		for range slowStreak {
			attempts.window.startHandshake(time.Now(), 0)
		}

		time.Sleep(2 * slowSetup)
		if attempts.Congested() || attempts.limitLocked() != maxAttempts {
			t.Error("a frozen endpoint counts as congested")
		}

		attempts.Record(nil)
		if !attempts.Congested() || attempts.limitLocked() != minAttempts {
			t.Error("a slow endpoint doesn't count as congested")
		}
	})
}

func TestLongQueueShedsOnlyWithTurnover(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		attempts := &Attempts{active: maxAttempts}

		oldest := attempts.join(time.Second)
		for range shedLength {
			attempts.join(time.Second)
		}

		time.Sleep(shedAge)
		attempts.join(time.Second)

		if waiting := attempts.queue.Len(); waiting != shedLength+2 {
			t.Errorf("while a pool fills, only %d calls are waiting", waiting)
		}

		attempts.reusedAt.set(0)
		attempts.join(time.Second)
		attempts.queue.Expire(0)

		if err := oldest.Await(t.Context(), waitq.Call{}); !errors.Is(err, waitq.ErrShed) {
			t.Errorf("the oldest call got %v", err)
		}
	})
}
