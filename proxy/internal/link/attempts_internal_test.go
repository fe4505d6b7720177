package link

import (
	"context"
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
		w := window{fastest: ms}

		now := time.Now()
		for _, took := range tc.setups {
			w.observe(now.Add(-took), now, tc.roundTrip)
		}

		if got := w.limit(now.Add(tc.later)); got != tc.want {
			t.Errorf("%s: the limit is %d, want %d", name, got, tc.want)
		}
	}
}

func TestOverdueSetupsReduceTheLimitOnlyForALiveEndpoint(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var attempts Attempts
		for range slowStreak {
			attempts.window.startSetup(time.Now(), 0)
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

func turnOver(attempts *Attempts) {
	attempts.mu.Lock()
	defer attempts.mu.Unlock()

	for range highTurnover {
		attempts.turnover.reused(time.Now())
	}
}

func TestOccasionalReuseIsNotHighTurnover(t *testing.T) {
	var links turnover

	now := time.Now()
	for range 100 {
		links.opened()
		links.reused(now)
	}

	if links.high(now) {
		t.Error("a pool that fills next to short calls counts as a high turnover")
	}
}

func TestCooldownLastsOnlyWhileLinksTurnOver(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		attempts := &Attempts{active: minAttempts}
		for range slowStreak {
			attempts.window.observe(time.Now().Add(-time.Second), time.Now(), 0)
		}

		ticket := attempts.join(nil, time.Second)
		turnOver(attempts)
		attempts.finish()

		start := time.Now()
		err := ticket.Await(t.Context(), waitq.Call{})

		if took := time.Since(start); err != nil || took != recentSuccess {
			t.Errorf("got %v after %s, want a slot after %s", err, took, recentSuccess)
		}
	})
}

func TestSteadyDelayBehindAForwarderIsNotCongestion(t *testing.T) {
	var w window

	now := time.Now()
	for range 2 * slowStreak {
		now = now.Add(time.Second)
		w.observe(now.Add(-300*time.Millisecond), now, 0)
	}

	if got := w.limit(now); got != maxAttempts {
		t.Errorf("the limit is %d, want %d", got, maxAttempts)
	}
}
