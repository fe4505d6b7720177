// Package waitq queues the calls that wait for a link, or for their turn to open one.
package waitq

import (
	"container/list"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// BacklogAge is the wait from which a queue serves its newest tickets first. In arrival order, every call under overload would wait
	// until its client had given up, and would keep doing so for as long as the backlog lasted.
	BacklogAge = time.Second
	// OldestEvery is how often a backlogged queue still serves its oldest ticket, so that none starves.
	OldestEvery = 16
	// ShedLength is the length from which an arrival displaces the oldest call, if that has waited for ShedAge. A longer
	// queue would use up the descriptors that links need. A burst that has stopped arriving loses nothing.
	ShedLength = 2048
	// ShedAge is how long a call can wait in a queue of any length.
	ShedAge = 2 * time.Second
)

// Queue is first in, first out until it has a backlog. It is safe for concurrent use, and the zero value is empty.
type Queue struct {
	length atomic.Int32

	mu      sync.Mutex
	tickets list.List // of *Ticket, oldest first
	served  uint
}

// Ticket is a place in a Queue.
type Ticket struct {
	queue *Queue
	since time.Time
	done  chan struct{} // closed when it is served or has expired

	element *list.Element
	served  bool
	shed    bool
}

// Len returns the number of waiting tickets.
func (q *Queue) Len() int { return int(q.length.Load()) }

// Join adds a ticket for a call that has been waiting since the given time. Tickets with the zero time never count as a backlog.
func (q *Queue) Join(since time.Time) *Ticket {
	t := &Ticket{queue: q, since: since, done: make(chan struct{})}

	q.mu.Lock()
	defer q.mu.Unlock()

	if q.Len() > 0 && since.Before(ticketOf(q.tickets.Front()).since) {
		t.element = q.tickets.PushFront(t)
	} else {
		t.element = q.tickets.PushBack(t)
	}

	q.length.Add(1)

	return t
}

// Serve wakes the next ticket, and reports whether there was one. On an empty queue, it costs one atomic load.
func (q *Queue) Serve() bool { return q.Len() > 0 && q.serve() }

func (q *Queue) serve() bool {
	q.mu.Lock()
	defer q.mu.Unlock()

	if q.Len() == 0 {
		return false
	}

	q.served++

	next := ticketOf(q.tickets.Front())
	if next.olderThan(BacklogAge) && q.served%OldestEvery != 0 {
		next = ticketOf(q.tickets.Back())
	}

	next.served = true
	q.remove(next)

	return true
}

// Expire makes the tickets that have waited for at least age fail with context.DeadlineExceeded.
func (q *Queue) Expire(age time.Duration) {
	q.mu.Lock()
	defer q.mu.Unlock()

	for q.Len() > 0 {
		oldest := ticketOf(q.tickets.Front())
		if !oldest.olderThan(age) {
			return
		}

		q.remove(oldest)
	}
}

// Shed makes the tickets that have waited for at least age fail with ErrShed, oldest first, until only keep are left.
func (q *Queue) Shed(age time.Duration, keep int) {
	q.mu.Lock()
	defer q.mu.Unlock()

	for q.Len() > keep {
		oldest := ticketOf(q.tickets.Front())
		if !oldest.olderThan(age) {
			return
		}

		oldest.shed = true
		q.remove(oldest)
	}
}

func (q *Queue) remove(t *Ticket) {
	q.tickets.Remove(t.element)
	q.length.Add(-1)

	t.element = nil
	close(t.done)
}

func ticketOf(element *list.Element) *Ticket {
	t, _ := element.Value.(*Ticket) // the list holds nothing else

	return t
}

func (t *Ticket) olderThan(age time.Duration) bool {
	return !t.since.IsZero() && time.Since(t.since) >= age
}

// Leave gives up the ticket, and reports whether it has been served. If so, the holder must pass on what it was granted.
func (t *Ticket) Leave() (served bool) {
	t.queue.mu.Lock()
	defer t.queue.mu.Unlock()

	if t.element != nil {
		t.queue.remove(t)
	}

	return t.served
}
