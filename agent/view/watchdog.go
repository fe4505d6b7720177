package view

import (
	"context"
	"sync"
	"time"
)

// watchdog detects when a server goes silent, and when it recovers. The zero value is ready to use.
type watchdog struct {
	mu    sync.Mutex
	timer *time.Timer
	limit time.Duration
	// onRecovery is set while the server is silent.
	onRecovery context.CancelFunc
	recovered  time.Time
}

// UntilSilent returns a context that ends with errSilent once the server has sent nothing for limit.
func (w *watchdog) UntilSilent(ctx context.Context, limit time.Duration) (context.Context, context.CancelFunc) {
	w.mu.Lock()
	defer w.mu.Unlock()

	ctx, cancel := context.WithCancelCause(ctx)
	timer := time.AfterFunc(limit, func() { cancel(errSilent) })
	w.timer, w.limit = timer, limit

	return ctx, func() {
		timer.Stop()
		cancel(nil)
	}
}

// UntilRecovered returns a context that ends with the next heartbeat response. Other messages don't count: after a
// partition, they can arrive while TCP is still backing off in the other direction.
func (w *watchdog) UntilRecovered(ctx context.Context) (context.Context, context.CancelFunc) {
	w.mu.Lock()
	defer w.mu.Unlock()

	ctx, cancel := context.WithCancel(ctx)
	w.timer, w.onRecovery = nil, cancel

	return ctx, cancel
}

// Received records a message from the server.
func (w *watchdog) Received(heartbeatResponse bool) {
	w.mu.Lock()
	defer w.mu.Unlock()

	if w.timer != nil {
		w.timer.Reset(w.limit)
	}

	if heartbeatResponse && w.onRecovery != nil {
		w.onRecovery()
		w.onRecovery, w.recovered = nil, time.Now()
	}
}

// RecoveredWithin reports whether a silence ended less than period ago.
func (w *watchdog) RecoveredWithin(period time.Duration) bool {
	w.mu.Lock()
	defer w.mu.Unlock()

	return time.Since(w.recovered) < period
}
