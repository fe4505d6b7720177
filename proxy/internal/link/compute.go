package link

import (
	"context"
	"errors"
	"runtime"
	"slices"
	"sync"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy/internal/share"
	"github.com/meshd/meshd/proxy/internal/waitq"
	"github.com/meshd/meshd/proxy/sock"
)

// errStarved means that a dial ran out of time because this process, and not the endpoint, was too slow.
var errStarved error = &share.Refusal{Resource: share.CPU}

// IsStarved reports whether a dial failed because this process is short of CPU time.
func IsStarved(err error) bool { return errors.Is(err, errStarved) }

// A step is a part of a dial that needs CPU time. Later steps go first, so dials that have started finish before more start.
type step int

const (
	stepFinish step = iota
	stepHello
	stepConnect
	stepCount
)

// ComputeSlots limits how many outgoing handshakes compute at once. Source services take turns. It is safe for concurrent use.
type ComputeSlots struct {
	mu      sync.Mutex
	free    int
	waiting []*serviceQueues // the first is served next
}

type serviceQueues struct {
	service spiffe.ID
	steps   [stepCount]waitq.Queue
}

// NewComputeSlots returns the given number of slots.
func NewComputeSlots(count int) *ComputeSlots { return &ComputeSlots{free: count} }

// acquire waits for a slot. Only a call that has yet to connect can still switch to an idle link.
func (s *ComputeSlots) acquire(ctx context.Context, service spiffe.ID, next step) error {
	var call waitq.Call
	if next == stepConnect {
		call = waitq.CallOf(ctx)
	}

	if ticket := s.join(service, next, call.Waiter); ticket != nil {
		if err := ticket.Await(ctx, call); err != nil {
			if ticket.Leave() {
				s.release()
			}

			return err
		}
	}

	// A step never blocks. Without yielding, a burst would queue in the scheduler instead of here, ahead of established traffic.
	runtime.Gosched()

	return nil
}

// join takes a free slot and returns nil, or returns a ticket for one.
func (s *ComputeSlots) join(service spiffe.ID, next step, waiter *waitq.Waiter) *waitq.Ticket {
	s.mu.Lock()
	defer s.mu.Unlock()

	if s.free > 0 {
		s.free--
		return nil
	}

	index := slices.IndexFunc(s.waiting, func(q *serviceQueues) bool { return q.service == service })
	if index < 0 {
		index = len(s.waiting)
		s.waiting = append(s.waiting, &serviceQueues{service: service})
	}

	return s.waiting[index].steps[next].Join(waiter)
}

func (s *ComputeSlots) release() {
	s.mu.Lock()
	defer s.mu.Unlock()

	for len(s.waiting) > 0 {
		first := s.waiting[0]
		s.waiting = slices.Delete(s.waiting, 0, 1)

		for next := range stepCount {
			if first.steps[next].Serve() {
				s.waiting = append(s.waiting, first)
				return
			}
		}
	}

	s.free++
}

// computeTurn is one handshake's use of ComputeSlots. It holds no slot while it waits for the network.
type computeTurn struct {
	slots   *ComputeSlots
	acquire func(step) error
	held    bool
	waited  time.Duration
	gaveUp  bool // the handshake ended while it was waiting for a slot
}

func (s *ComputeSlots) newTurn(ctx context.Context, service spiffe.ID) *computeTurn {
	return &computeTurn{slots: s, acquire: func(next step) error { return s.acquire(ctx, service, next) }}
}

func (t *computeTurn) take(next step) error {
	start := time.Now()
	err := t.acquire(next)

	t.waited += time.Since(start)
	t.held, t.gaveUp = err == nil, err != nil

	return err
}

// release frees the slot, if one is held. t may be nil.
func (t *computeTurn) release() {
	if t != nil && t.held {
		t.held = false
		t.slots.release()
	}
}

// read reads a part of the destination's response, and returns with a slot for processing it.
func (t *computeTurn) read(socket *sock.Conn, p []byte) (int, error) {
	if t.held && hasUnread(socket) {
		return socket.Read(p)
	}

	t.release()

	n, err := socket.Read(p)
	if err != nil {
		return n, err
	}

	if err := t.take(stepFinish); err != nil {
		return 0, err
	}

	return n, nil
}

// starved reports whether this process caused the timeout of a handshake: it spent most of the time waiting for slots, or didn't get
// around to the response.
func (t *computeTurn) starved(socket *sock.Conn, took time.Duration) bool {
	return t.gaveUp || t.waited > took/2 || hasUnread(socket)
}

func hasUnread(socket *sock.Conn) bool {
	n, _ := socket.Peek()

	return n > 0
}
