package http2

import (
	"runtime"

	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/sock"
)

// yieldResets is the number of resets after which the reader yields to other goroutines.
const yieldResets = 32

// maxEarlyResets bounds the memory that a rapid reset flood can hold, however many streams a client may open.
const maxEarlyResets = 1000

// floodCounters counts events that cost us more than the remote side, since the start of the current [resetPeriod].
type floodCounters struct {
	since      int64
	resets     int // streams that we reset for invalid input
	peerResets int
}

// check starts a new period when one is due, and fails if a header block or the first SETTINGS is overdue.
func (f *floodCounters) check(c *conn, now int64) error {
	if now-f.since >= resetPeriod {
		*f = floodCounters{since: now}
		c.mu.Lock()
		c.controlAllowed = max(c.controlAllowed, c.limits.Control)
		c.mu.Unlock()
	}
	late := now - int64(c.headTimeout)
	if c.headTimeout > 0 && (!c.gotSettings && c.began < late || c.headers.id != 0 && c.headers.since < late) {
		return &ConnError{ProtocolError, ErrHeadTimeout}
	}
	return nil
}

// countReset counts a stream that we reset for invalid input.
func (c *conn) countReset() error { return c.countFlood(&c.floods.resets, c.limits.Resets) }

// countPeerReset counts a stream that the remote side reset. A client whose requests keep timing out would hit the
// limit and lose its other streams as well, so at half the limit it is asked to reconnect.
func (c *conn) countPeerReset() error {
	most := max(c.limits.Resets, c.limits.Streams)
	if server, ok := c.handler.(*ServerConn); ok && c.floods.peerResets == most/2 {
		server.Drain()
	}
	return c.countFlood(&c.floods.peerResets, most)
}

func (c *conn) countFlood(n *int, most int) error {
	if *n++; *n > most {
		now := sock.Nanotime()
		if now-c.floods.since < resetPeriod {
			return &ConnError{EnhanceYourCalm, ErrResets}
		}
		c.floods = floodCounters{since: now}
		*n = 1
	}
	if *n%yieldResets == 0 {
		runtime.Gosched() // the writer releases the memory of streams that were reset
	}
	return nil
}

// allowControl allows n more frames without data. c.mu must be held.
func (c *conn) allowControl(n int) {
	c.controlAllowed = min(c.controlAllowed+n, 4*c.limits.Control)
}

// countControl counts a frame without data.
func (c *conn) countControl() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.countControlLocked()
}

func (c *conn) countControlLocked() error {
	if c.controlAllowed--; c.controlAllowed < 0 {
		return &ConnError{EnhanceYourCalm, ErrControl}
	}
	return nil
}

// countWindowUpdate counts a WINDOW_UPDATE frame, unless it returns a useful amount of credit for data that was sent. A client with a
// wide window and a small read buffer sends thousands of those while it catches up. c.mu must be held.
func (c *conn) countWindowUpdate(increment int64) error {
	const minUseful = 256

	if increment < minUseful || increment > c.windowOwed {
		return c.countControlLocked()
	}

	c.windowOwed -= increment
	return nil
}

// countControlReply counts a non-data frame whose n-byte reply was queued in c.control. c.mu must be held.
func (c *conn) countControlReply(n int) error {
	c.wakeWriter()
	if c.answerBytes += n; c.answerBytes > c.limits.Answers {
		return &ConnError{EnhanceYourCalm, ErrAnswers}
	}
	return c.countControlLocked()
}

// refuse resets a stream that isn't open, in response to invalid input.
func (c *conn) refuse(id uint32, code ErrCode) error {
	if err := c.refuseUncounted(id, code); err != nil {
		return err
	}
	return c.countReset()
}

// refuseUncounted is like refuse, but doesn't count the reset, because the remote side is not at fault.
func (c *conn) refuseUncounted(id uint32, code ErrCode) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.control = appendReset(c.control, id, code)
	c.resetUpTo = max(c.resetUpTo, id)
	return c.countControlReply(headerSize + 4)
}

// resetMalformed resets a stream because of invalid input.
func (c *conn) resetMalformed(s *stream, id uint32, code ErrCode) error {
	c.count.Malformed.Add(1)
	if !c.resetStream(s, id, &l7.Error{Reason: c.malformedReason, Err: &ConnError{code, errMalformed}}, &code) {
		c.mu.Lock()
		ended := c.streams.get(id) == nil && id > c.resetUpTo // it ended in the meantime, without a reset
		c.mu.Unlock()
		if ended {
			return c.refuse(id, code)
		}
	}
	return c.countReset()
}
