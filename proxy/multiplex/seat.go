package multiplex

import (
	"context"
	"time"
)

// Seat is the right to open one channel on a link of a Group. It belongs to one goroutine, which must eventually call Leave.
type Seat struct {
	member *member
	dials  bool
	spent  bool
}

// Dials reports whether the holder has yet to dial the link. Other seats wait until it calls Start or Leave.
func (s *Seat) Dials() bool { return s.dials }

// Start runs the link that the holder has dialed, which takes ownership of conn.
func (s *Seat) Start(conn Conn) {
	m, g := s.member, s.member.group

	link := NewLink(conn, g.cfg.Budget, nil)
	link.becomeCaller(m)
	m.link.Store(link)

	g.mu.Lock()
	closed := g.closed
	g.mu.Unlock()

	if closed { // Close came too early to find the link
		link.Drain()
	}

	go func() { _ = link.Run() }() // detach and the channels report failures

	s.dials = false
	close(m.settled)
}

// Await reports whether the link's dial has ended. It waits until the dial has taken as long as patience.
func (s *Seat) Await(ctx context.Context, patience time.Duration) bool {
	m := s.member
	if m.link.Load() != nil {
		return true
	}

	select {
	case <-m.settled:
		return true
	case <-ctx.Done():
	case <-time.After(patience - time.Since(m.created)):
	}

	return false
}

// Open requests a channel, or returns nil if the link isn't available. Call AwaitAccept on the result.
func (s *Seat) Open(purpose Purpose) *Channel {
	l := s.member.link.Load()
	if l == nil {
		return nil
	}

	l.mu.Lock()
	defer l.mu.Unlock()

	if !purpose.Session && !l.caller.admitsRequest() {
		return nil
	}

	c := l.caller.open(purpose)
	s.spent = c != nil

	return c
}

// Leave gives up the seat, unless it has become a channel. If the holder was to dial, a cause also pauses the group.
// Further calls do nothing.
func (s *Seat) Leave(cause error) {
	if s.spent {
		return
	}

	s.spent = true
	if !s.dials {
		s.member.load.Add(-1)
		return
	}

	s.dials = false
	s.member.detach(cause)
	close(s.member.settled)
}
