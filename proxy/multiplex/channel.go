package multiplex

import (
	"io"
	"net"
	"os"
	"sync"
	"syscall"
	"time"

	"github.com/meshd/meshd/proxy/sock"
)

const (
	// maxData is the most that this side puts in one data frame.
	maxData = 64 << 10
	// minCredit is the least credit that is worth adding to a write. Small exchanges then never need a write just for credit.
	minCredit = 4 << 10
)

// Channel is one byte stream of a link. It is a net.Conn with the additional methods that sock.DeadlineConn uses on a socket, and
// supports one concurrent reader and one concurrent writer. A write returns once its data is queued.
type Channel struct {
	link    *Link
	id      uint32
	conn    *sock.DeadlineConn // the channel itself; nil for a session, and at the destination
	purpose Purpose

	// The link's lock guards the remaining fields.
	changed    sync.Cond
	in         queue
	credit     int // how much this side may send
	allowed    int // how much the remote side may send
	consumed   int // what has been read, but not yet returned as credit
	window     int // the sum of allowed, consumed and the data in between
	run        int // what has been read since the last write; it stops counting above MaxSmall
	emptyReads uint32
	cutReason  []byte // from the remote side

	transferred  int // what large reads have returned since the window was last sized
	recentlySent int // in this refundInterval; it stops counting at maxWindow

	readDeadline, writeDeadline deadline

	forwarder   Forwarder // nil unless ReadOrForward is waiting
	forwardedIn uint64    // the number of the readBatch that last used it

	acceptTimer *time.Timer // nil unless Accept has delayed the ready frame

	spare     bool // the caller has opened it in advance, so no call is waiting for it
	ready     bool // the destination has accepted the channel
	ended     bool // this side has sent its end
	abort     bool // Close must not look like a normal end
	blocked   bool // it is in Link.blocked
	closed    bool
	peerEnded bool
	peerReset bool
}

// newChannel adds a channel. l.mu must be held.
func (l *Link) newChannel(id uint32, purpose Purpose) *Channel {
	c := &Channel{link: l, id: id, purpose: purpose, credit: initialWindow, allowed: initialWindow, window: initialWindow}
	c.changed.L = &l.mu
	l.channels[id] = c
	if purpose.Session {
		l.sessions++
	}

	if purpose.Session && !l.hadSession {
		l.hadSession = true
		l.conn.LimitUnsent(sessionQueue)
	}

	return c
}

// confirm tells the caller that the destination has accepted the channel.
func (c *Channel) confirm() {
	if c.acceptTimer != nil {
		c.acceptTimer.Stop()
		c.acceptTimer = nil
	}

	if !c.ready && !c.closed {
		c.ready = true
		c.link.send(header{kind: frameReady, channel: c.id})
	}
}

// confirmIfAccepted sends a delayed ready frame now. Without it, a reset would look like a refusal, and the caller would try again.
func (c *Channel) confirmIfAccepted() {
	if c.acceptTimer != nil {
		c.confirm()
	}
}

// Read implements net.Conn. It returns io.EOF only if the remote side has ended the channel normally.
func (c *Channel) Read(p []byte) (int, error) {
	if len(p) == 0 {
		return 0, nil
	}
	c.link.mu.Lock()
	defer c.link.mu.Unlock()
	if err := c.awaitData(); err != nil {
		return 0, err
	}
	return c.consume(p), nil
}

// ReadPooled is like Read, but gets its buffer from b once data is available. b must not use the link.
func (c *Channel) ReadPooled(b sock.BufferSource) (int, error) {
	c.link.mu.Lock()
	defer c.link.mu.Unlock()
	if err := c.awaitData(); err != nil {
		return 0, err
	}
	return c.consume(b.GetBuffer()), nil
}

// RoundTrip is like sock.Conn.RoundTrip.
func (c *Channel) RoundTrip(r sock.Requester) (int, error) {
	c.link.mu.Lock()
	idle, expired := c.idle(), c.readDeadline.expired
	c.link.mu.Unlock()
	switch {
	case !idle:
		return 0, sock.ErrStale
	case expired:
		return 0, os.ErrDeadlineExceeded
	case !r.SendRequest():
		return 0, sock.ErrNotSent
	}
	return c.ReadPooled(r)
}

// Peek is like sock.Conn.Peek.
func (c *Channel) Peek() (int, error) {
	c.link.mu.Lock()
	defer c.link.mu.Unlock()
	switch {
	case c.in.size > 0:
		return 1, nil
	case c.peerEnded:
		return 0, nil
	case c.readError() != nil:
		return 0, c.readError()
	default:
		return 0, syscall.EAGAIN
	}
}

// EmptyReads counts how often a read had to wait. Only the goroutine that reads may call it.
func (c *Channel) EmptyReads() uint32 { return c.emptyReads }

// QuickAck does nothing, because channels have no acknowledgments.
func (*Channel) QuickAck() {}

// idle reports whether the channel works in both directions, and has nothing to read.
func (c *Channel) idle() bool { return c.in.size == 0 && c.readError() == nil && !c.link.finished }

// readError returns what a read returns after the buffered data, or nil if more data may arrive.
func (c *Channel) readError() error {
	switch {
	case c.closed:
		return net.ErrClosed
	case c.peerEnded:
		return io.EOF
	case c.peerReset:
		return c.resetError()
	default:
		return c.link.err
	}
}

func (c *Channel) awaitData() error {
	for c.confirm(); ; c.changed.Wait() {
		switch {
		case c.readDeadline.expired && !c.closed:
			return os.ErrDeadlineExceeded
		case c.in.size > 0:
			return nil
		}
		if err := c.readError(); err != nil {
			return err
		}
		c.emptyReads++
	}
}

// consume moves buffered data to p.
func (c *Channel) consume(p []byte) int {
	n := c.in.pop(p)
	c.noteConsumed(n)

	return n
}

// noteConsumed frees n bytes of the window, and returns credit once enough of it is free.
func (c *Channel) noteConsumed(n int) {
	c.consumed, c.run = c.consumed+n, min(c.run+n, MaxSmall+1)
	if c.run > MaxSmall && c.link.caller != nil && !c.purpose.Session {
		c.link.caller.member.group.NoteLarge(int64(n))
	}

	c.link.windows.noteRead(c, n)
}

func (c *Channel) sendCredit() {
	if c.consumed > 0 && !c.peerEnded && !c.peerReset {
		c.link.send(header{kind: frameCredit, value: c.consumed, channel: c.id})
	}
	c.allowed, c.consumed = c.allowed+c.consumed, 0
}

// Write implements net.Conn.
func (c *Channel) Write(p []byte) (int, error) {
	n, err := c.Writev(p, nil, nil)
	return int(n), err
}

// Writev writes p, q and r in order, in one frame if they fit. It blocks while the channel has no credit or the link is backed up.
func (c *Channel) Writev(p, q, r []byte) (written int64, err error) {
	l, parts := c.link, [...][]byte{p, q, r}
	l.mu.Lock()
	defer l.mu.Unlock()
	for left := len(p) + len(q) + len(r); left > 0; {
		if err := c.awaitRoom(left); err != nil {
			return written, err
		}
		if c.run = 0; c.consumed >= minCredit {
			c.sendCredit()
		}
		n := min(left, c.credit, maxData, l.queueLimit())
		c.credit, left, written = c.credit-n, left-n, written+int64(n)
		c.recentlySent = min(c.recentlySent+n, maxWindow)

		h := header{kind: frameData, value: n, channel: c.id}
		if c.purpose.Session && left == 0 && n == len(parts[0]) && l.writeInline(h, parts[0]) {
			break
		}

		l.send(h)
		for i, part := range parts {
			m := min(n, len(part))
			l.out.push(&linkBuffers, part[:m])
			parts[i], n = part[m:], n-m
		}
		l.messages++
	}
	return written, nil
}

func (c *Channel) writeError() error {
	switch {
	case c.closed || c.ended:
		return net.ErrClosed
	case c.peerReset:
		return c.resetError()
	case c.link.finished:
		return ErrLinkLost
	default:
		return nil
	}
}

// queueLimit returns how much may be queued before large writes block. l.mu must be held.
func (l *Link) queueLimit() int {
	if l.sessions > 1 {
		return sessionQueue
	}

	return maxQueued
}

// hasRoom reports whether a write of the given size can make progress.
func (c *Channel) hasRoom(size int) bool {
	limit := c.link.queueLimit()
	if size <= smallWrite {
		limit += smallReserve
	}

	return c.credit > 0 && c.link.out.size < limit
}

func (c *Channel) awaitRoom(size int) error {
	for c.confirm(); ; c.changed.Wait() {
		switch err := c.writeError(); {
		case err != nil:
			return err
		case c.writeDeadline.expired:
			return os.ErrDeadlineExceeded
		case c.hasRoom(size):
			return nil
		case c.credit > 0 && !c.blocked:
			c.blocked = true
			c.link.blocked = append(c.link.blocked, c)
		}
	}
}

// CloseWrite tells the remote side that no more data follows.
func (c *Channel) CloseWrite() error {
	c.link.mu.Lock()
	defer c.link.mu.Unlock()
	if c.peerEnded && c.peerReset && !c.closed && len(c.cutReason) == 0 { // like a FIN to a socket that was closed normally
		c.ended = true
		return nil
	}
	if err := c.writeError(); err != nil {
		return err
	}
	c.confirm()
	c.ended = true
	c.link.send(header{kind: frameEnd, channel: c.id})
	c.changed.Broadcast()
	return nil
}

// SetLinger makes Close reset the channel if sec is 0, as it does for a TCP socket.
func (c *Channel) SetLinger(sec int) error {
	c.link.mu.Lock()
	defer c.link.mu.Unlock()
	c.abort = sec == 0
	return nil
}

// Close closes the channel without blocking. Data that has been written is still delivered. A caller's complete session stays open
// until Finish.
func (c *Channel) Close() error {
	c.link.mu.Lock()
	defer c.link.mu.Unlock()
	if !c.lingers() {
		c.closeLocked()
	}
	return nil
}

func (c *Channel) closeLocked() {
	if c.closed {
		return
	}
	l := c.link
	c.confirmIfAccepted()
	if !c.peerReset {
		if c.ready && !c.ended && !c.abort {
			l.send(header{kind: frameEnd, channel: c.id})
		}
		l.send(header{kind: frameReset, channel: c.id})
	}
	if c.purpose.Session && !c.peerReset {
		l.sessions--
	}
	c.closed = true
	c.in.discard()
	c.readDeadline.stop()
	c.writeDeadline.stop()
	c.changed.Broadcast()
	l.remove(c)
}

// remove frees what a closed channel held. l.mu must be held.
func (l *Link) remove(c *Channel) {
	delete(l.channels, c.id)
	l.windows.shrink(c, c.window-initialWindow)

	if l.caller != nil {
		l.caller.member.load.Add(-1)
	}

	l.finishIfUnused()
}

// LocalAddr returns the link's local address.
func (c *Channel) LocalAddr() net.Addr { return c.link.conn.LocalAddr() }

// RemoteAddr returns the link's remote address.
func (c *Channel) RemoteAddr() net.Addr { return c.link.conn.RemoteAddr() }
