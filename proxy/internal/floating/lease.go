package floating

import "time"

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
