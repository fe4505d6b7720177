package simnet

import (
	"sync"
	"time"
)

// deadline is the time at which a blocked call gives up. The zero value means never.
type deadline struct {
	at    time.Time
	timer *time.Timer
}

// set moves the deadline, and wakes the goroutines that wait for changed when it passes.
func (d *deadline) set(at time.Time, changed *sync.Cond) {
	if d.timer != nil {
		d.timer.Stop()
	}

	d.at = at
	if !at.IsZero() {
		d.timer = wakeAt(at, changed)
	}
}

func (d *deadline) exceeded() bool {
	return !d.at.IsZero() && !time.Now().Before(d.at)
}

// wakeAt broadcasts on changed at a given time. If that time has come, it does so immediately and returns nil.
func wakeAt(at time.Time, changed *sync.Cond) *time.Timer {
	wait := time.Until(at)
	if wait <= 0 {
		changed.Broadcast()
		return nil
	}

	return time.AfterFunc(wait, func() {
		changed.L.Lock()
		defer changed.L.Unlock()

		changed.Broadcast()
	})
}
