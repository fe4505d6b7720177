package raftdisk

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"
)

// ErrDiskHung means that a write to this server's disk is not completing.
var ErrDiskHung = errors.New("the disk is not responding")

// Time limits for one disk write. A server whose disk hangs for stallLimit stops sending, so that the others elect a leader that can write.
// Raft itself would let it lead forever, because heartbeats don't wait for the disk (hashicorp/raft issues 503, 612). After hangLimit, the
// process exits, so that its callers get an error.
const (
	stallLimit = 1500 * time.Millisecond
	hangLimit  = 5 * time.Second
)

// CheckInterval is how often to check for a hung write.
const CheckInterval = stallLimit / 15

// Watchdog measures how long pending writes have been blocked. Its zero value is ready to use.
type Watchdog struct {
	// StallLimit, if it is above the default of 1.5 s, extends both time limits by the difference.
	StallLimit time.Duration

	mu    sync.Mutex
	count uint64
	begun map[uint64]time.Time
}

// Begin records the start of a write. The caller must call end when the write finishes.
func (w *Watchdog) Begin() (end func()) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.begun == nil {
		w.begun = map[uint64]time.Time{}
	}
	w.count++
	id := w.count
	w.begun[id] = time.Now()
	return func() {
		w.mu.Lock()
		defer w.mu.Unlock()
		delete(w.begun, id)
	}
}

// age is how long the oldest write has been under way, 0 if there is none.
func (w *Watchdog) age() time.Duration {
	w.mu.Lock()
	defer w.mu.Unlock()
	oldest := time.Duration(0)
	for _, at := range w.begun {
		oldest = max(oldest, time.Since(at))
	}
	return oldest
}

// discount subtracts a pause of this process, such as a VM migration, from the age of all writes, because the disk didn't cause it.
func (w *Watchdog) discount(gap time.Duration) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for id, at := range w.begun {
		w.begun[id] = at.Add(min(gap, time.Since(at)))
	}
}

func (w *Watchdog) extension() time.Duration { return max(w.StallLimit-stallLimit, 0) }

// Stalled returns ErrDiskHung while a write takes longer than the stall limit.
func (w *Watchdog) Stalled() error {
	if age := w.age(); age >= stallLimit+w.extension() {
		return fmt.Errorf("%w: a write has been blocked for %v", ErrDiskHung, age.Round(100*time.Millisecond))
	}
	return nil
}

// Watch calls fail with ErrDiskHung when a write takes longer than the hang limit. It returns then, or
// when ctx ends.
func (w *Watchdog) Watch(ctx context.Context, fail func(error)) {
	tick := time.NewTicker(CheckInterval)
	defer tick.Stop()
	for last := time.Now(); ; last = time.Now() {
		select {
		case <-tick.C:
		case <-ctx.Done():
			return
		}
		if gap := time.Since(last); gap > stallLimit/2 {
			w.discount(gap)
		}
		if age := w.age(); age >= hangLimit+w.extension() {
			fail(fmt.Errorf("%w: a write has been blocked for %v", ErrDiskHung, age.Round(100*time.Millisecond)))
			return
		}
	}
}
