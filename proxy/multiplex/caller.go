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
	// quietLimit is how long a link may owe responses without sending anything, and still get new requests.
	quietLimit = time.Second
	// idleInterval is how often a link closes the channels that haven't been used since the previous time.
	idleInterval = 15 * time.Second
)

var (
	errRefused = errors.New("the remote proxy refused a channel")
	errSuspect = errors.New("the remote host stopped acknowledging data")
)

// callerSide is the state that a link has only at the caller. The link's lock guards it.
type callerSide struct {
	member  *member
	link    *Link
	idle    []*Channel // the most recently used channel is last
	unused  int        // how many at the start of idle haven't been used in this idleInterval
	opening int        // spare channels that are waiting to be accepted
	seenID  uint32     // the link's lastID at the start of this idleInterval
	timer   *time.Timer

	// quietSince is the sock.Nanotime at which the link last received anything, or was last seen without a request.
	quietSince int64
}

// becomeCaller makes a new link the caller's side.
func (l *Link) becomeCaller(m *member) {
	l.mu.Lock()
	defer l.mu.Unlock()

	l.caller = &callerSide{member: m, link: l}
	l.caller.timer = time.AfterFunc(idleInterval, l.caller.closeUnused)
}

// admitsRequest reports whether another request can use the link without waiting for earlier ones. Call it before each request.
func (s *callerSide) admitsRequest() bool {
	l, now := s.link, sock.Nanotime()
	if len(l.channels) == len(s.idle) {
		s.quietSince = now
	}

	carriesTransfer := l.windows.grown > 0 && s.member.group.cfg.Bulk.pause.running()

	return !s.quiet(now) && !carriesTransfer
}

// quiet reports whether a response may have been lost in an outage, in which case the destination's kernel sends nothing else until its
// next retransmission. A slow application looks the same.
func (s *callerSide) quiet(now int64) bool { return now-s.quietSince >= int64(quietLimit) }

// take returns an idle channel, or nil. If there is none and replenish is set, it opens one for a later request.
func (s *callerSide) take(replenish bool) *Channel {
	l := s.link
	l.mu.Lock()
	defer l.mu.Unlock()

	if s.admitsRequest() {
		if idle := s.popIdle(); idle != nil {
			return idle
		}
	} else if !s.quiet(sock.Nanotime()) || s.opening > 0 { // one new channel tests a quiet link, or a long poll would end packing
		return nil
	}

	if !replenish || s.opening >= maxOpening || len(l.channels) >= maxChannels {
		return nil
	}

	if c := s.open(Purpose{}); c != nil {
		c.spare = true
		s.opening++
		s.member.load.Add(1)
	}

	return nil
}

// open requests a channel, or returns nil if the link gets no new ones.
func (s *callerSide) open(purpose Purpose) *Channel {
	l := s.link
	if l.lastID == math.MaxUint32 {
		l.leave(nil)
	}

	if l.leaving {
		return nil
	}

	l.lastID++
	c := l.newChannel(l.lastID, purpose)

	if !purpose.Session {
		c.conn = sock.NewDeadlineConn(c)
		l.send(header{kind: frameOpen, channel: c.id})

		return c
	}

	payload := purpose.Append(nil)
	l.send(header{kind: frameSession, value: len(payload), channel: c.id})
	l.out.push(&linkBuffers, payload)

	return c
}

// popIdle returns the most recently used idle channel that still works, or nil. The link's lock must be held.
func (s *callerSide) popIdle() *Channel {
	if sock.Suspect(s.link.conn) {
		s.link.leave(errSuspect)
	}

	for last := len(s.idle) - 1; last >= 0; last-- {
		c := s.idle[last]
		s.idle[last] = nil
		s.idle, s.unused = s.idle[:last], min(s.unused, last)

		if c.idle() {
			return c
		}

		c.closeLocked()
	}

	return nil
}

// Conn returns a caller's HTTP channel as a sock.DeadlineConn, which is the same one for each exchange.
func (c *Channel) Conn() *sock.DeadlineConn { return c.conn }

// Release keeps a caller's HTTP channel for reuse after a complete exchange. After anything else, close the channel instead.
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

// opened handles an accepted channel.
func (s *callerSide) opened(c *Channel) {
	if c.spare {
		s.opening--
		s.put(c)
	}
}

func (s *callerSide) refused(c *Channel) {
	s.link.leave(errRefused)

	if c.spare {
		s.opening--
		c.closeLocked()
	}
}

// closeUnused closes the channels that have been idle for a whole interval, and the link if it has no others.
func (s *callerSide) closeUnused() {
	l := s.link
	l.mu.Lock()
	defer l.mu.Unlock()
	s.closeIdle(s.unused)
	if len(l.channels) == 0 && l.lastID == s.seenID {
		l.leave(nil)
	}
	s.seenID = l.lastID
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

// leave takes a draining link out of its group.
func (s *callerSide) leave(cause error) {
	s.timer.Stop()
	s.member.detach(cause)
	s.closeIdle(len(s.idle))
}
