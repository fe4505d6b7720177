package multiplex

import (
	"errors"
	"math"
	"slices"
	"time"

	"github.com/meshd/meshd/proxy/sock"
)

const (
	// maxChannels is how many channels a caller keeps on one link. It is well below maxAccepted, because the destination takes longer
	// to notice that a channel is closed.
	maxChannels = maxAccepted / 2
	// maxOpening limits the channels that are waiting to be accepted.
	maxOpening = 32
	// windowBudget is how much the windows of a link's channels may grow in total.
	windowBudget = 8 << 20
	// idleInterval is how often a link closes the channels that haven't been used since the previous time.
	idleInterval = 15 * time.Second
)

var (
	errRefused = errors.New("the remote proxy refused a channel")
	errSuspect = errors.New("the remote host stopped acknowledging data")
)

// callerSide is the state that a link has only at the caller. The link's lock guards it.
type callerSide struct {
	pool    *Pool
	link    *Link
	idle    []*Channel // the most recently used channel is last
	unused  int        // how many at the start of idle haven't been used in this idleInterval
	opening int
	spare   int // what is left of windowBudget
	timer   *time.Timer
}

// newCallerLink returns the caller's side of a link.
func newCallerLink(conn Conn, pool *Pool) *Link {
	l := NewLink(conn, nil)
	l.mu.Lock()
	defer l.mu.Unlock()
	l.caller = &callerSide{pool: pool, link: l, spare: windowBudget}
	l.caller.timer = time.AfterFunc(idleInterval, l.caller.closeUnused)
	return l
}

// take returns an idle channel. If there is none, it opens one for a later request, and returns nil. A request therefore never waits
// for a channel, and is never sent on one that the destination might still refuse.
func (s *callerSide) take() *Channel {
	l := s.link
	l.mu.Lock()
	defer l.mu.Unlock()

	if sock.Suspect(l.conn) {
		l.leave(errSuspect)
	}

	for last := len(s.idle) - 1; last >= 0; last-- {
		c := s.idle[last]
		s.idle[last] = nil
		if s.idle, s.unused = s.idle[:last], min(s.unused, last); c.idle() {
			return c
		}
		c.closeLocked()
	}
	switch {
	case l.leaving || s.opening >= maxOpening || len(l.channels) >= maxChannels:
	case l.lastID == math.MaxUint32:
		l.leave(nil)
	default:
		l.lastID++
		s.opening++
		c := l.newChannel(l.lastID)
		c.conn = sock.NewDeadlineConn(c)
		l.send(header{kind: frameOpen, channel: c.id})
	}
	return nil
}

// Conn returns a channel from Pool.Take as a sock.DeadlineConn, which is the same one for each exchange.
func (c *Channel) Conn() *sock.DeadlineConn { return c.conn }

// Release returns a channel from Pool.Take to its pool after a complete exchange. After anything else, close the channel instead.
func (c *Channel) Release() {
	c.link.mu.Lock()
	defer c.link.mu.Unlock()
	c.link.caller.put(c)
}

// put keeps a channel for later. One with a grown window is closed instead, which frees its part of the budget.
func (s *callerSide) put(c *Channel) {
	if s.link.leaving || c.window > initialWindow {
		c.closeLocked()
	} else {
		s.idle = append(s.idle, c)
	}
}

func (s *callerSide) opened(c *Channel) {
	s.opening--
	s.put(c)
}

func (s *callerSide) refused(c *Channel) {
	s.opening--
	s.link.leave(errRefused)
	c.closeLocked()
}

// widen doubles the window of a channel with a large response, as far as the limits allow.
func (s *callerSide) widen(c *Channel) {
	more := min(c.window, maxWindow-c.window, s.spare)
	c.window, c.consumed, s.spare = c.window+more, c.consumed+more, s.spare-more
}

// closeUnused closes the channels that have been idle for a whole interval, and the link if it has no others.
func (s *callerSide) closeUnused() {
	l := s.link
	l.mu.Lock()
	defer l.mu.Unlock()
	s.closeIdle(s.unused)
	if len(l.channels) == 0 {
		l.leave(nil)
	}
	if !l.leaving {
		s.timer.Reset(idleInterval)
	}
}

// closeIdle closes the n channels that have been idle the longest.
func (s *callerSide) closeIdle(n int) {
	for _, c := range s.idle[:n] {
		c.closeLocked()
	}
	s.idle = slices.Delete(s.idle, 0, n)
	s.unused = len(s.idle)
}

// leave takes a draining link out of its pool.
func (s *callerSide) leave(cause error) {
	s.timer.Stop()
	s.pool.detach(cause)
	s.closeIdle(len(s.idle))
}
