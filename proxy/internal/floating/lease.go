package floating

import (
	"context"
	"slices"
	"time"
)

// confirmTimeout is how long calls that have reached a silent holder wait for its claim.
const confirmTimeout = time.Second

// A Lease ties one connection to the instance that held its address when it was opened, and keeps the watches open. It is safe for
// concurrent use.
type Lease struct {
	// Instance is the holder, or else the recorded instance, which may be zero.
	Instance Instance

	tracker *Tracker
	group   *group
	address *address

	// Tracker.mu guards these.
	moved  bool
	onMove func()
}

// OnMove replaces the function that is called, on its own goroutine, when the address leaves the instance. If it has already left,
// OnMove returns false, and the function is never called.
func (l *Lease) OnMove(react func()) bool {
	l.tracker.mu.Lock()
	defer l.tracker.mu.Unlock()

	l.onMove = react

	return !l.moved
}

// Suspect pings the holder after a call to it has failed. The watch on a host that has lost power would
// otherwise look healthy until after its reboot.
func (l *Lease) Suspect() {
	l.tracker.mu.Lock()
	defer l.tracker.mu.Unlock()

	if m := l.group.members[l.Instance]; m.claims(l.address.ip) && l.address.doubt == noDoubt {
		m.ping()
	}
}

// Confirm revokes the lease if the instance has returned without the address, as after a reboot. Call it after
// reaching the instance, and before sending any data. It blocks only while the holder's watch is down.
func (l *Lease) Confirm(ctx context.Context) {
	l.tracker.mu.Lock()
	defer l.tracker.mu.Unlock()

	m, a := l.group.members[l.Instance], l.address
	if m == nil || l.group.timer == nil {
		return
	}

	if !m.live && !m.unsupported && slices.Contains(m.held, a.ip) {
		l.awaitClaim(ctx, m)
	}

	if !l.moved && m.disclaims(a.ip) && !a.vacantSince.IsZero() {
		l.revoke()
	}
}

// awaitClaim reopens a watch, which may be backing off, and waits for the result. Concurrent calls share one attempt.
// Tracker.mu must be held, and is released during the wait.
func (l *Lease) awaitClaim(ctx context.Context, m *member) {
	if m.probed || m.confirmBy.IsZero() {
		m.closeWatch()
		m.confirmBy = time.Now().Add(confirmTimeout)
		l.tracker.openWatches(l.group) //nolint:contextcheck // watches outlive the call
	}

	ctx, cancel := context.WithDeadline(ctx, m.confirmBy)
	defer cancel()

	for !m.probed && ctx.Err() == nil {
		decided := l.group.decided.Next()
		l.tracker.mu.Unlock()

		select {
		case <-decided:
		case <-ctx.Done():
		}

		l.tracker.mu.Lock()
	}
}

// Release ends the lease. Call it once, when the connection has closed. l may be nil.
func (l *Lease) Release() {
	if l == nil {
		return
	}

	l.tracker.mu.Lock()
	defer l.tracker.mu.Unlock()

	delete(l.address.leases, l)
	l.group.users--
	l.group.lastUsed = time.Now()
}

// revoke records that the address has left the instance. Tracker.mu must be held.
func (l *Lease) revoke() {
	delete(l.address.leases, l)

	l.moved = true
	if l.onMove != nil {
		l.tracker.tasks.Go(l.onMove)
	}
}
