package dataplane

import (
	"context"
	"fmt"
	"time"
)

// setupTimeout returns how long one attempt to open an HTTP link to e may take, not counting its wait for a slot.
func (m *meshDialer) setupTimeout(e *endpoint) time.Duration {
	return e.key.connect + m.limits.HandshakeTimeout + e.key.extraTimeout()
}

// takeDialSlot waits until fewer than maxDials connection attempts to e are in progress. Receive from e.dials to release the slot.
//
// A burst waits for as long as the queue is making progress. With a fixed deadline, every slot would go to a call that is about to
// time out. After each interval, the wait ends if the latest attempt has timed out. An interval of 0 disables that check.
func (e *endpoint) takeDialSlot(ctx context.Context, interval time.Duration) error {
	overflow := func(cause error) error {
		return fmt.Errorf("%w: %d connection attempts to %s are in progress: %w", errOverflow, cap(e.dials), e.key.address, cause)
	}

	for checks := time.Tick(interval); ; {
		select {
		case e.dials <- struct{}{}:
			return nil
		case <-ctx.Done():
			return overflow(ctx.Err())
		case <-checks:
			if e.history.timedOut.Load() {
				return overflow(context.DeadlineExceeded)
			}
		}
	}
}
