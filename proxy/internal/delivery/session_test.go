package delivery_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/proxy/internal/delivery"
)

const (
	drainTimeout = 30 * time.Second
	// slack covers an attempt and the pause after it.
	slack = 2 * connectTimeout
)

// randomWorld returns a series of faults with healthy gaps, and when it ends. Most last for up to a minute.
func randomWorld(random *rand.Rand) (w *world, end time.Time) {
	w, end = &world{roles: random.IntN(5) == 0}, time.Now()
	faults := []fault{pausedProxy, slowApp, cutNetwork, restart, lostReceipt, denied, repointed}

	for range 6 {
		length := time.Duration(random.Int64N(int64(time.Minute)))
		if random.IntN(8) == 0 {
			length += 2 * delivery.Patience
		}

		from := end.Add(slack + time.Duration(random.Int64N(int64(5*time.Second))))
		end = from.Add(length)
		w.periods = append(w.periods, period{faults[random.IntN(len(faults))], from, end})
	}

	return w, end
}

func isOutage(p period) bool {
	return p.fault == cutNetwork || p.fault == restart || p.fault == lostReceipt
}

// judge returns what is wrong with the verdict that a call has just received, or "".
func (c *call) judge(verdict delivery.Verdict) string {
	w, now := c.world, time.Now()
	age := now.Sub(c.start)
	gone := age >= c.closes

	accepted := slices.Index(c.attempts, delivery.None)
	blocked := slices.Contains(c.attempts, delivery.Outage) || slices.Contains(c.attempts, delivery.Backlog)

	// These are the bounds and hazards that may force a loss.
	excused := w.stopping.Load() || w.overlaps(c.start, now, func(p period) bool {
		return p.fault == denied || w.roles && p.fault == slowApp || isOutage(p) && (w.roles || p.until.Sub(p.from) > time.Minute && age >= delivery.Patience)
	})
	current := w.at(now)

	switch {
	case accepted >= 0 && accepted != len(c.attempts)-1:
		return "it was sent again after the application had accepted it"
	case isOutage(current) && min(age, now.Sub(current.from)) > delivery.Patience+5*slack:
		return "it was held beyond the bound"
	case c.kind == patient && !c.outageSince.IsZero() && w.at(c.outageSince) == current && now.Sub(c.outageSince) > 2*slack:
		return "it kept its client waiting in an outage"
	case verdict == delivery.Fail && c.kind != probe && (gone || c.kind == oneWay):
		return "it failed, but its client can't see that"
	case verdict == delivery.Lose && (!gone || c.kind == probe):
		return "it was reported as lost, but its client has lost nothing"
	case verdict != delivery.Deliver && c.kind == oneWay && !excused:
		return "it was dropped without need"
	case verdict != delivery.Deliver:
		return ""
	case accepted < 0:
		return "it was delivered without a receipt"
	case gone && blocked && (c.kind == impatient || c.kind == halfClosing):
		return "it ran after its client had given up"
	case gone && blocked && w.roles && c.kind == oneWay:
		return "it reached a role after an outage"
	default:
		return ""
	}
}

func TestRandomFaults(t *testing.T) {
	t.Parallel()

	seeds := uint64(300)
	if testing.Short() {
		seeds = 40
	}

	var mu sync.Mutex

	seen := map[string]int{}

	for seed := range seeds {
		synctest.Test(t, func(t *testing.T) {
			random := rand.New(rand.NewPCG(seed, 0))
			w, end := randomWorld(random)

			ctx, exit := context.WithCancel(t.Context())
			defer exit()

			stops := random.IntN(4) == 0
			if stops {
				end = time.Now().Add(time.Duration(random.Int64N(int64(time.Until(end)))))
			}

			var calls sync.WaitGroup

			for time.Now().Before(end) {
				c := newCall(w, random)
				calls.Go(func() {
					verdict := c.open(ctx)
					if problem := c.judge(verdict); problem != "" {
						t.Errorf("seed %d: a %s after %v and the attempts %v: %s", seed, c.kind, time.Since(c.start), c.attempts, problem)
					}

					mu.Lock()
					defer mu.Unlock()

					seen[fmt.Sprint(c.kind, verdict)]++
				})

				retry.Sleep(ctx, time.Duration(random.ExpFloat64()*float64(250*time.Millisecond)))
			}

			if stops {
				w.stopping.Store(true)
				defer time.AfterFunc(drainTimeout, exit).Stop()
			}

			calls.Wait()

			if left := w.backlog.Total(); left != 0 {
				t.Errorf("seed %d: %d sessions still count as waiting", seed, left)
			}
		})
	}

	for _, want := range []string{
		fmt.Sprint(oneWay, delivery.Deliver), fmt.Sprint(oneWay, delivery.Lose), fmt.Sprint(impatient, delivery.Lose),
		fmt.Sprint(halfClosing, delivery.Lose), fmt.Sprint(patient, delivery.Fail), fmt.Sprint(probe, delivery.Fail),
	} {
		if seen[want] == 0 {
			t.Errorf("no seed had a %s", want)
		}
	}
}

// sendEvery starts one-way senders at a fixed interval, and returns a function that waits for their verdicts.
func sendEvery(t *testing.T, w *world, count int, interval time.Duration) (wait func() (delivered []int, attempts int)) {
	t.Helper()

	var (
		mu        sync.Mutex
		calls     sync.WaitGroup
		delivered []int
		attempts  int
	)

	for number := range count {
		c := &call{world: w, kind: oneWay, start: time.Now(), timed: true}
		calls.Go(func() {
			verdict := c.open(t.Context())

			mu.Lock()
			defer mu.Unlock()

			attempts += len(c.attempts)
			if verdict == delivery.Deliver {
				delivered = append(delivered, number)
			}
		})

		time.Sleep(interval)
	}

	return func() ([]int, int) {
		calls.Wait()
		return delivered, attempts
	}
}

func faultFor(what fault, length time.Duration) *world {
	return &world{periods: []period{{what, time.Now(), time.Now().Add(length)}}}
}

func TestOneSessionProbesForItsLine(t *testing.T) {
	t.Parallel()

	synctest.Test(t, func(t *testing.T) {
		const messages, outage = 3000, 40 * time.Second

		start := time.Now()
		w := faultFor(restart, outage)
		wait := sendEvery(t, w, messages, 10*time.Millisecond)

		if held := w.backlog.Total(); held != messages-1 {
			t.Errorf("%d sessions count toward backpressure, want all but one of %d", held, messages)
		}

		delivered, attempts := wait()
		if len(delivered) != messages || delivered[0] != 0 || attempts > messages+200 || time.Since(start) > outage+time.Second {
			t.Errorf("%d messages were delivered after %v and %d attempts", len(delivered), time.Since(start), attempts)
		}
	})
}

func TestLineOutlastsTheBoundWhileItMoves(t *testing.T) {
	t.Parallel()

	synctest.Test(t, func(t *testing.T) {
		const messages = 500

		start := time.Now()
		delivered, _ := sendEvery(t, faultFor(slowApp, never), messages, time.Millisecond)()

		if len(delivered) != messages || time.Since(start) < delivery.Patience {
			t.Errorf("%d of %d messages were delivered after %v", len(delivered), messages, time.Since(start))
		}
	})
}

func TestLineForgetsAnOutageForLaterSenders(t *testing.T) {
	t.Parallel()

	const outage = 3 * time.Second

	for name, tc := range map[string]struct {
		queued time.Duration // in the kernel, before the proxy accepted it
		want   delivery.Verdict
	}{
		"sent after the outage": {queued: time.Second, want: delivery.Deliver},
		"sent in the outage":    {queued: 21 * time.Second, want: delivery.Lose},
	} {
		synctest.Test(t, func(t *testing.T) {
			start := time.Now()
			w := faultFor(restart, outage)
			w.mute, w.periods = true, append(w.periods, period{slowApp, start.Add(outage), start.Add(never)})
			wait := sendEvery(t, w, 300, time.Millisecond)

			time.Sleep(outage + 20*time.Second)

			linger := 100 * time.Millisecond
			late := &call{world: w, kind: impatient, start: time.Now().Add(-tc.queued), ends: linger, closes: linger, timed: true}

			if got := late.open(t.Context()); got != tc.want {
				t.Errorf("%s: the verdict for a lingering sender is %v, want %v", name, got, tc.want)
			}

			wait()
		})
	}
}

func TestOutageDoesNotDelayAStop(t *testing.T) {
	t.Parallel()

	synctest.Test(t, func(t *testing.T) {
		w := faultFor(cutNetwork, never)
		wait := sendEvery(t, w, 500, 10*time.Millisecond)

		stop := time.Now()
		w.stopping.Store(true)

		if delivered, _ := wait(); len(delivered) > 0 || time.Since(stop) > slack {
			t.Errorf("%d messages were delivered, and the last one was given up after %v", len(delivered), time.Since(stop))
		}
	})
}

func TestPreemptedSenderOutlastsAnOutage(t *testing.T) {
	t.Parallel()

	const preemption = 50 * time.Millisecond

	t.Run("it closes while a refusal waits", func(t *testing.T) {
		t.Parallel()

		synctest.Test(t, func(t *testing.T) {
			w := faultFor(restart, 3*time.Second)
			w.mute, w.oneWaySessions = true, 10

			const closes = delivery.CloseWindow + roundTrip/2

			sender := &call{world: w, start: time.Now(), ends: closes, closes: closes, timed: true}
			if got := sender.open(t.Context()); got != delivery.Deliver {
				t.Errorf("the verdict is %v, want %v", got, delivery.Deliver)
			}
		})
	})

	for name, tc := range map[string]struct {
		oneWaySessions int64
		ends, closes   time.Duration
		want           delivery.Verdict
	}{
		"preempted":          {10, preemption, preemption, delivery.Deliver},
		"too few sessions":   {9, preemption, preemption, delivery.Lose},
		"timed out":          {10, 300 * time.Millisecond, 300 * time.Millisecond, delivery.Lose},
		"waited for a close": {10, 0, preemption, delivery.Lose},
	} {
		synctest.Test(t, func(t *testing.T) {
			w := faultFor(cutNetwork, 3*time.Second)
			w.mute, w.oneWaySessions = true, tc.oneWaySessions

			sender := &call{world: w, start: time.Now(), ends: tc.ends, closes: tc.closes, timed: true}
			if got := sender.open(t.Context()); got != tc.want {
				t.Errorf("%s: the verdict is %v, want %v", name, got, tc.want)
			}
		})
	}
}
