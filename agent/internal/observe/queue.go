package observe

import (
	"net/netip"
	"sync"
	"time"

	"github.com/hashicorp/golang-lru/v2/simplelru"
)

const (
	// batchDelay is how long the kernel collects log messages before it sends them.
	batchDelay = 50 * time.Millisecond
	// settleDelay is how long a SYN waits for the message that says that it was redirected, which may be in the next batch.
	settleDelay = 2 * batchDelay
	// maxQueued bounds the packets that haven't been counted yet.
	maxQueued = 65536
)

// attempt is a logged packet: the SYN of a new TCP connection or, for hookAccepted and hookClosing, a later packet.
type attempt struct {
	flow
	segment
	hook   hook
	user   uint32
	cgroup uint32 // a capture.CgroupHash, or 0
	// redirected is the destination after NAT, if it is known.
	redirected netip.AddrPort
	at         time.Time
}

// synID is the part of a SYN that neither retransmission nor redirection changes.
type synID struct {
	flow
	sequence uint32
}

// queue holds logged packets until they are counted. It is safe for concurrent use.
type queue struct {
	mu      sync.Mutex
	pending []attempt
	taken   int // how many attempts have left pending
	// positions maps a SYN to its position, counted from the first packet ever queued.
	positions *simplelru.LRU[synID, int]
	// undelivered maps a redirected SYN's sequence number, which NAT preserves, to the last hook that it passed.
	undelivered *simplelru.LRU[uint32, hook]
	lost        bool
}

func newQueue() *queue {
	return &queue{positions: newCache[synID, int](), undelivered: newCache[uint32, hook]()}
}

func (q *queue) add(a attempt) {
	q.mu.Lock()
	defer q.mu.Unlock()

	switch {
	case a.hook == hookClosing:
		// Without this packet, a connection counts as used. That loses no caller, so other packets take priority.
		if len(q.pending) < maxQueued/2 {
			q.pending = append(q.pending, a)
		}
	case a.hook == hookTranslated:
		q.addTranslated(a)
	case a.hook == hookPushedBack:
		q.addTranslated(a)
		q.undelivered.Remove(a.sequence) // no firewall is to blame
	case a.hook == hookSent || a.hook == hookLooped:
		if _, traced := q.undelivered.Get(a.sequence); traced {
			q.undelivered.Add(a.sequence, a.hook)
		}
	case a.hook == hookDelivered:
		q.undelivered.Remove(a.sequence)
	case a.hook == hookOverflow || len(q.pending) >= maxQueued:
		q.lost = true
	case a.hook == hookAccepted:
		q.pending = append(q.pending, a)
	default:
		if _, seen := q.positions.Get(a.id()); !seen {
			q.positions.Add(a.id(), q.taken+len(q.pending))
			q.pending = append(q.pending, a)
		}
	}
}

// addTranslated records a queued SYN's destination after NAT. mu must be held.
func (q *queue) addTranslated(a attempt) {
	position, seen := q.positions.Get(a.id())
	if !seen || position < q.taken {
		return
	}

	// A held SYN is retransmitted although it was delivered.
	syn := &q.pending[position-q.taken]
	if !syn.redirected.IsValid() && syn.to != a.to {
		q.undelivered.Add(a.sequence, hookTranslated)
	}

	syn.redirected = a.to
}

// progressOf returns the last hook that a redirected SYN passed, unless it has reached the proxy's port.
func (q *queue) progressOf(sequence uint32) (lastSeen hook, undelivered bool) {
	q.mu.Lock()
	defer q.mu.Unlock()

	return q.undelivered.Get(sequence)
}

func (a attempt) id() synID {
	id := synID{a.flow, a.sequence}
	if a.hook == hookOutput || a.hook == hookTranslated || a.hook == hookPushedBack {
		id.to = netip.AddrPort{}
	}

	return id
}

// take removes the attempts that have settled, and reports whether any were lost since the last call.
func (q *queue) take(now time.Time) (settled []attempt, lost bool) {
	q.mu.Lock()
	defer q.mu.Unlock()

	count := 0
	for count < len(q.pending) && now.Sub(q.pending[count].at) >= settleDelay {
		count++
	}

	settled, q.pending = q.pending[:count], q.pending[count:]
	if len(q.pending) == 0 {
		q.pending = nil
	}

	q.taken += count
	lost, q.lost = q.lost, false

	return settled, lost
}

func (q *queue) waiting() bool {
	q.mu.Lock()
	defer q.mu.Unlock()

	return len(q.pending) > 0
}
