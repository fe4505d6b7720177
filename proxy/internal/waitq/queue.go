// Package waitq queues the calls that wait for CPU time, for a link, or for their turn to open one.
//
// A queue never drops a TCP connection. Listeners bound it by pushing back on the sender instead. See DESIGN.md.
package waitq

import (
	"container/heap"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// abandonedEvery is how often a call whose client seems to have given up is served although others are waiting.
	abandonedEvery = 16
	// staleAge is how long such a call must have waited before it can be shed.
	staleAge = 5 * time.Second
	// promptShare is the part of its wait for which a client must have stayed open to be among the most patient ones.
	promptShare = 0.8
)

// Queue serves calls in the order in which they started waiting, for as long as that serves them in time.
//
// When the oldest client gives up, the queue notes its reach: how many calls it served while that client waited. If more
// calls than that are waiting, first in, first out would serve each just as it times out, so the queue postpones the
// oldest ones. A postponed call that outlasts the reach is evidently more patient, and goes first again. A fixed pool of
// workers that can be served in time never exceeds its own reach.
//
// A Queue is safe for concurrent use, and the zero value is empty.
type Queue struct {
	length atomic.Int32

	mu        sync.Mutex
	current   line
	postponed line
	abandoned line // their clients seem to have given up, but may have left data to deliver
	joined    uint64
	turns     uint
	progress  int // counts the calls that were served, or found what they needed elsewhere
	reach     int // 0 if no client has given up since the queue was last empty
}

// Ticket is a place in a Queue.
type Ticket struct {
	queue    *Queue
	waiter   *Waiter       // may be nil
	since    time.Time     // when the call first had to wait, in any queue
	joinedAt time.Time     // when it got this ticket
	number   uint64        // orders tickets with the same since
	progress int           // of the queue, at joinedAt
	done     chan struct{} // closed when it leaves the queue; nil if onDone is set
	onDone   func()

	line   *line // nil once it has left the queue
	index  int
	served bool
	shed   bool
}

// Len returns the number of waiting tickets.
func (q *Queue) Len() int { return int(q.length.Load()) }

// Join adds a ticket. A call that has waited before keeps its seniority. waiter may be nil.
func (q *Queue) Join(waiter *Waiter) *Ticket { return q.join(waiter, nil) }

// join is Join with an optional function to call instead of waking a goroutine. onDone must not block.
func (q *Queue) join(waiter *Waiter, onDone func()) *Ticket {
	now := time.Now()

	t := &Ticket{queue: q, waiter: waiter, since: waiter.firstWait(now), joinedAt: now, onDone: onDone}
	if onDone == nil {
		t.done = make(chan struct{})
	}

	q.mu.Lock()
	defer q.mu.Unlock()

	q.joined++
	t.number, t.progress = q.joined, q.progress

	if waiter != nil && waiter.gaveUp.Load() {
		t.moveTo(&q.abandoned)
	} else {
		t.moveTo(&q.current)
	}

	q.length.Add(1)

	return t
}

// Serve wakes the next ticket, and reports whether there was one. On an empty queue, it costs one atomic load.
func (q *Queue) Serve() bool { return q.Len() > 0 && q.serve() }

func (q *Queue) serve() bool {
	q.mu.Lock()
	defer q.mu.Unlock()

	q.setAsideAbandoned()

	next := q.next()
	if next == nil {
		return false
	}

	q.progress++
	next.served = true
	q.remove(next)

	return true
}

// setAsideAbandoned finds the oldest calls whose clients have given up, and sheds the stale HTTP requests among them.
func (q *Queue) setAsideAbandoned() {
	for oldest := q.oldest(); oldest != nil && oldest.waiter.checkGaveUp(); oldest = q.oldest() {
		q.measureReach(oldest)
		oldest.moveTo(&q.abandoned)
	}

	// If no other call is waiting, shedding would help none.
	for q.oldest() != nil && len(q.abandoned) > 0 {
		first := q.abandoned[0]
		if time.Since(first.since) < staleAge || !first.waiter.IsHTTP {
			return
		}

		first.shed = true
		q.remove(first)
	}
}

// measureReach sets the reach from the oldest ticket, whose client has given up.
func (q *Queue) measureReach(t *Ticket) {
	_, sinceClose, _ := t.waiter.Client.Silence()
	age := max(time.Since(t.joinedAt), 1)
	openShare := max(age-sinceClose, 0).Seconds() / age.Seconds()
	reach := int(openShare * float64(q.progress-t.progress))

	// If it closed long ago, it was waiting behind more patient clients, and their reach still applies.
	if openShare < promptShare {
		reach = max(reach, q.reach)
	}

	q.reach = reach
}

// next returns the ticket to serve, or nil.
func (q *Queue) next() *Ticket {
	q.turns++

	oldest := q.oldest()
	if oldest == nil || len(q.abandoned) > 0 && q.turns%abandonedEvery == 0 {
		return q.abandoned.first()
	}

	outlasted := q.progress-oldest.progress >= q.reach+q.reach/8
	if outlasted || len(q.current) == 0 {
		return oldest
	}

	if len(q.current)+len(q.postponed) > q.reach {
		// The other half of the client's patience is left for the call itself.
		for len(q.current) > max(q.reach/2, 1) {
			q.current[0].moveTo(&q.postponed)
		}
	}

	return q.current[0]
}

// oldest returns the longest-waiting ticket that isn't known to be abandoned, or nil.
func (q *Queue) oldest() *Ticket {
	current, postponed := q.current.first(), q.postponed.first()
	if current == nil || postponed != nil && postponed.before(current) {
		return postponed
	}

	return current
}

// Expire makes the tickets that were issued at least age ago fail with context.DeadlineExceeded.
func (q *Queue) Expire(age time.Duration) {
	q.mu.Lock()
	defer q.mu.Unlock()

	var expired []*Ticket

	cutoff := time.Now().Add(-age)
	for _, tickets := range [...]line{q.current, q.postponed, q.abandoned} {
		for _, t := range tickets {
			if !t.joinedAt.After(cutoff) {
				expired = append(expired, t)
			}
		}
	}

	for _, t := range expired {
		q.remove(t)
	}
}

func (q *Queue) remove(t *Ticket) {
	t.moveTo(nil)

	if q.length.Add(-1) == 0 {
		q.reach = 0
		q.current, q.postponed, q.abandoned = nil, nil, nil
	}

	if t.onDone != nil {
		t.onDone()
	} else {
		close(t.done)
	}
}

// Leave gives up the ticket, and reports whether it has been served. If so, the holder must pass on what it was granted.
func (t *Ticket) Leave() (served bool) {
	q := t.queue

	q.mu.Lock()
	defer q.mu.Unlock()

	if t.line != nil {
		q.progress++
		q.remove(t)
	}

	return t.served
}

// timeOut removes the ticket of a call that was canceled or has reached its deadline.
func (t *Ticket) timeOut() {
	q := t.queue

	q.mu.Lock()
	defer q.mu.Unlock()

	if t.line == nil {
		return
	}

	if t == q.oldest() {
		q.reach = q.progress - t.progress
	}

	q.remove(t)
}

func (t *Ticket) before(other *Ticket) bool {
	if t.since.Equal(other.since) {
		return t.number < other.number
	}

	return t.since.Before(other.since)
}

// moveTo takes the ticket out of its line, and adds it to another one unless that is nil.
func (t *Ticket) moveTo(to *line) {
	if t.line != nil {
		heap.Remove(t.line, t.index)
	}

	t.line = to
	if to != nil {
		heap.Push(to, t)
	}
}

// line is a heap of tickets, with the oldest first. It implements heap.Interface.
type line []*Ticket

func (l *line) first() *Ticket {
	if len(*l) == 0 {
		return nil
	}

	return (*l)[0]
}

func (l *line) Len() int { return len(*l) }

func (l *line) Less(i, j int) bool { return (*l)[i].before((*l)[j]) }

func (l *line) Swap(i, j int) {
	tickets := *l
	tickets[i], tickets[j] = tickets[j], tickets[i]
	tickets[i].index, tickets[j].index = i, j
}

func (l *line) Push(item any) {
	t, _ := item.(*Ticket) // the heap holds nothing else
	t.index = len(*l)
	*l = append(*l, t)
}

func (l *line) Pop() any {
	last := len(*l) - 1
	t := (*l)[last]
	(*l)[last] = nil
	*l = (*l)[:last]

	return t
}
