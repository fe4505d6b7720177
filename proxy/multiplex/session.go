package multiplex

import (
	"os"
	"time"

	"github.com/meshd/meshd/proxy/meshlink"
	"github.com/meshd/meshd/proxy/sock"
)

// acceptDelay is how long a ready frame may wait for the receipt, so that both take one write.
const acceptDelay = 50 * time.Millisecond

// Purpose describes what a channel carries. The zero value is an HTTP/1.1 connection.
type Purpose struct {
	// Session is set for a TCP session. Open applies only to sessions.
	Session bool
	meshlink.Open
}

// Purpose returns what the caller has opened the channel for.
func (c *Channel) Purpose() Purpose { return c.purpose }

// Transport returns the connection of the channel's link. Other channels use it too, so it must only be inspected.
func (c *Channel) Transport() Conn { return c.link.conn }

// Accept tells the caller that the destination will serve the channel. It returns false if the caller has already given up.
func (c *Channel) Accept() bool {
	c.link.mu.Lock()
	defer c.link.mu.Unlock()

	if c.writeError() != nil {
		return false
	}

	if !c.purpose.Receipt {
		c.confirm()
		return true
	}

	// The caller is waiting for the receipt anyway, but must not mistake a slow application for a dead link.
	c.acceptTimer = time.AfterFunc(acceptDelay, func() {
		c.link.mu.Lock()
		defer c.link.mu.Unlock()

		c.confirm()
	})

	return true
}

// AwaitAccept waits until the destination has accepted a channel from Seat.Open. Nothing may be read or written before that. After
// os.ErrDeadlineExceeded, it can be called again.
func (c *Channel) AwaitAccept(timeout time.Duration) error {
	c.link.mu.Lock()
	defer c.link.mu.Unlock()

	c.await(timeout, func() bool { return c.ready || c.readError() != nil })

	switch {
	case c.ready:
		return nil
	case c.readError() != nil:
		return c.readError()
	default:
		return os.ErrDeadlineExceeded
	}
}

// LinkQuietFor returns how long ago the link of a caller's session last received anything.
func (c *Channel) LinkQuietFor() time.Duration {
	c.link.mu.Lock()
	defer c.link.mu.Unlock()

	return time.Duration(sock.Nanotime() - c.link.caller.quietSince)
}

// Finish closes a caller's session channel, and must be called for each one that was used. If the session ended normally, it first
// waits until the destination has read everything, so that a proxy that exits after its last session loses no data.
func (c *Channel) Finish() {
	c.link.mu.Lock()
	defer c.link.mu.Unlock()

	c.await(finishTimeout, func() bool { return !c.lingers() })
	c.closeLocked()
}

// lingers reports whether c is a caller's complete session that the destination has yet to close.
func (c *Channel) lingers() bool {
	complete := c.purpose.Session && c.ended && c.peerEnded && !c.abort

	return complete && c.link.caller != nil && !c.hungUp()
}

// await waits until done returns true or the timeout expires. It uses the read deadline. The link's lock must be held.
func (c *Channel) await(timeout time.Duration, done func() bool) {
	if done() {
		return
	}

	limit := &c.readDeadline
	limit.at = time.Now().Add(timeout)
	limit.update(c)

	for !done() && !limit.expired {
		c.changed.Wait()
	}

	limit.at = time.Time{}
	limit.update(c)
}

// State describes the channel, as polling describes a socket.
func (c *Channel) State() sock.State {
	c.link.mu.Lock()
	defer c.link.mu.Unlock()

	return sock.State{HungUp: c.hungUp(), Full: !c.hasRoom(maxData), Buffered: c.in.size}
}

// Flushing reports whether the channel's link is flushing; see [Link.Flushing].
func (c *Channel) Flushing() bool { return c.link.Flushing() }

func (c *Channel) hungUp() bool { return c.closed || c.peerReset || c.link.err != nil }

// Unsent reports whether a reset might discard data. That applies only to a blocked write, because queued data precedes the reset.
func (c *Channel) Unsent() bool { return c.State().Full }

// NeedsCloseNotify returns true: as with tlsrecord.Conn, a reset never causes io.EOF.
func (*Channel) NeedsCloseNotify() bool { return true }
