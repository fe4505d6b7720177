package external

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/server/store"
)

// The caps are short, because they delay a deny that follows an outage.
const (
	// maxRetryPause caps the backoff of a loop that sends small requests.
	maxRetryPause = time.Second
	// maxCostlyPause caps the backoff of a loop that sends large requests, or several writes.
	maxCostlyPause = 2 * time.Second
	// stableAfter is how long a loop must run without a retry before its backoff resets.
	stableAfter = 5 * time.Second

	// minSpacing and maxSpacing bound the time between throttled requests.
	minSpacing = 10 * time.Millisecond
	maxSpacing = 500 * time.Millisecond
	// recoveryWait covers the successes that it takes to shrink maxSpacing to zero.
	recoveryWait = 4 * maxSpacing
	// slowRequest is how long a caller must have waited for its cancellation to count as the store's failure.
	slowRequest = time.Second
)

// loopBackoff spaces the retries of a background loop. Time resets it, rather than success, because a loop can
// alternate between a step that succeeds and one that fails, such as a reload and a compacted watch.
type loopBackoff struct {
	delays  retry.Backoff
	retried time.Time
}

func newLoopBackoff(shortest, longest time.Duration) *loopBackoff {
	return &loopBackoff{delays: retry.Backoff{Min: shortest, Max: longest, Jitter: retry.EqualJitter}}
}

// wait sleeps until the next retry, or until ctx is done.
func (b *loopBackoff) wait(ctx context.Context) {
	if time.Since(b.retried) > stableAfter {
		b.delays.Reset()
	}

	b.delays.Wait(ctx)
	b.retried = time.Now()
}

// conflictBackoff returns the delays between the attempts at a write whose checks fail.
func conflictBackoff() retry.Backoff {
	return retry.Backoff{Min: time.Millisecond, Max: retryPause, Jitter: retry.EqualJitter}
}

// throttle is a backoff that all callers share, so that the load on a failing store depends neither on their number
// nor on how they retry. A failure doubles the spacing between requests, and a success halves it. The zero value
// admits every request.
type throttle struct {
	mu       sync.Mutex
	spacing  time.Duration
	admitted time.Time // when the last request was admitted
	epoch    uint64    // counts doublings, so that requests that fail together double the spacing once
	cause    error     // the latest failure
	failed   time.Time // when cause was recorded
}

// permit is a throttle's permission to send one request.
type permit struct {
	throttle *throttle
	epoch    uint64
	issued   time.Time
}

// admit returns a permit or, if it's too early for another request, the latest failure.
func (t *throttle) admit() (permit, error) {
	t.mu.Lock()
	defer t.mu.Unlock()

	if time.Since(t.admitted) < t.spacing {
		return permit{}, t.cause
	}
	t.admitted = time.Now()

	return permit{throttle: t, epoch: t.epoch, issued: t.admitted}, nil
}

// outlasts reports whether a throttled caller should give up, because the store was still failing after its deadline.
// A store that has recovered by then gets recoveryWait to prove it.
func (t *throttle) outlasts(deadline time.Time) bool {
	t.mu.Lock()
	defer t.mu.Unlock()

	return t.failed.After(deadline) || time.Since(deadline) > recoveryWait
}

// record adjusts the spacing to a request's result. ctx is the caller's context.
func (p permit) record(ctx context.Context, err error) {
	t := p.throttle
	t.mu.Lock()
	defer t.mu.Unlock()

	switch {
	case err == nil, errors.Is(err, store.ErrConflict):
		t.spacing /= 2
		if t.spacing < minSpacing {
			t.spacing = 0
		}
	case errors.Is(err, store.ErrTooLarge), ctx.Err() != nil && time.Since(p.issued) < slowRequest:
		// One caller's mistake or impatience must not slow down the others.
	case p.epoch == t.epoch:
		t.epoch++
		t.failed = time.Now()
		t.spacing = retry.Double(t.spacing, minSpacing, maxSpacing)
		// Keep only the text: a request that was never sent must not inherit an unknown outcome.
		t.cause = errors.New(err.Error())
	}
}
