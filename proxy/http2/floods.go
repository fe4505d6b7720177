package http2

import (
	"runtime"

	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/sock"
)

// yieldResets is after how many resets the reader lets other goroutines run.
const yieldResets = 32

// floodCounters count what costs us more than the peer, since the beginning of the current
// [resetPeriod].
type floodCounters struct {
	since      int64
	resets     int // by us, because of what came
	peerResets int
}

// check begins a new period if it is time to, and fails if a header block or the first SETTINGS
// take too long.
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

// countReset counts a stream that we reset because of what came on it.
func (c *conn) countReset() error { return c.countFlood(&c.floods.resets, c.limits.Resets) }

// countPeerReset counts a stream that the peer reset. A client whose requests keep timing out would
// reach the limit and lose its other streams too, so halfway it is asked to connect anew.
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

// countAnswer counts a frame without data whose answer, of n bytes, was put into c.control. c.mu
// must be held.
func (c *conn) countAnswer(n int) error {
	c.wakeWriter()
	if c.answerBytes += n; c.answerBytes > c.limits.Answers {
		return &ConnError{EnhanceYourCalm, ErrAnswers}
	}
	return c.countControlLocked()
}

// refuse resets a stream that doesn't exist, because of what came on it.
func (c *conn) refuse(id uint32, code ErrCode) error {
	if err := c.refuseUncounted(id, code); err != nil {
		return err
	}
	return c.countReset()
}

// refuseUncounted is refuse for a peer that could not know better.
func (c *conn) refuseUncounted(id uint32, code ErrCode) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.control = appendReset(c.control, id, code)
	c.resetUpTo = max(c.resetUpTo, id)
	return c.countAnswer(headerSize + 4)
}

// resetMalformed resets a stream because of what came on it.
func (c *conn) resetMalformed(s *stream, id uint32, code ErrCode) error {
	c.count.Malformed.Add(1)
	if !c.resetStream(s, id, &l7.Error{Reason: c.malformedReason, Err: &ConnError{code, errMalformed}}, &code) {
		c.mu.Lock()
		ended := c.streams[id] == nil && id > c.resetUpTo // meanwhile, without a reset
		c.mu.Unlock()
		if ended {
			return c.refuse(id, code)
		}
	}
	return c.countReset()
}
