package waitq

import (
	"net/netip"
	"sync"
	"sync/atomic"
)

// Lane identifies the connections that a slow server would keep in one backlog: those from one service to one destination.
type Lane struct {
	Listener string
	// Dialed is the address that the client asked for, if the listener captures several.
	Dialed netip.AddrPort
}

// Backlog counts the accepted connections that are waiting in any queue. It is safe for concurrent use, and the zero value is empty.
type Backlog struct {
	total atomic.Int32

	mu     sync.Mutex
	byLane map[Lane]int
}

// Total returns the number of waiting connections in all lanes. It takes no lock.
func (b *Backlog) Total() int { return int(b.total.Load()) }

// Len returns the number of waiting connections in a lane.
func (b *Backlog) Len(lane Lane) int {
	b.mu.Lock()
	defer b.mu.Unlock()

	return b.byLane[lane]
}

// add changes a lane's count. b may be nil.
func (b *Backlog) add(lane Lane, delta int32) {
	if b == nil {
		return
	}

	b.mu.Lock()
	defer b.mu.Unlock()

	if b.byLane == nil {
		b.byLane = map[Lane]int{}
	}

	b.total.Add(delta)

	b.byLane[lane] += int(delta)
	if b.byLane[lane] == 0 {
		delete(b.byLane, lane)
	}
}
