// Package pacing splits long background loops into short slices. A lightly loaded proxy runs on one thread, where such a loop would
// otherwise delay every request.
package pacing

import (
	"iter"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// timeSlice is how long a loop runs between pauses.
	timeSlice = 250 * time.Microsecond
	// pause is a sleep, because the scheduler resumes a goroutine that merely yields before it polls the network.
	pause = 100 * time.Microsecond
	// maxDelay is when a loop stops pausing, so that it finishes on a saturated host too.
	maxDelay = 200 * time.Millisecond
	// clockEvery is the number of items between two readings of the clock.
	clockEvery = 16
)

// Mutex is a lock that can be held during a paced loop. The zero value is unlocked.
type Mutex struct {
	mu      sync.Mutex
	waiters atomic.Int32
}

// Lock acquires the lock. While it waits, the holder's loops don't pause.
func (m *Mutex) Lock() {
	m.waiters.Add(1)
	m.mu.Lock()
	m.waiters.Add(-1)
}

// Unlock releases the lock.
func (m *Mutex) Unlock() { m.mu.Unlock() }

func (m *Mutex) contended() bool { return m != nil && m.waiters.Load() > 0 }

// Each iterates over items, and pauses after each time slice. held is the lock that the caller holds, or nil.
func Each[T any](items []T, held *Mutex) iter.Seq[T] {
	return func(yield func(T) bool) {
		start := time.Now()
		nextPause := timeSlice

		for i, item := range items {
			if !yield(item) {
				return
			}

			if (i+1)%clockEvery != 0 || held.contended() {
				continue
			}

			if elapsed := time.Since(start); elapsed >= nextPause && elapsed < maxDelay {
				time.Sleep(pause) //nolint:forbidigo // it paces work, and waits for nothing
				nextPause = time.Since(start) + timeSlice
			}
		}
	}
}
