package http2

import (
	"time"

	"github.com/meshd/meshd/proxy/sock"
)

const (
	// streamWindow is the smallest receive window of a stream. See [pathWindow] for larger ones.
	streamWindow = 64 << 10
	// sharedWindow is the default additional window that a connection's streams share.
	sharedWindow = 16 << 20
	// maxGrownWindow limits growth, so that one stream can't take much of the shared window.
	maxGrownWindow = 4 << 20
	// growWithin is how quickly half of a window must be consumed for it to grow, in addition to the round-trip time. A sender that
	// is limited by flow control consumes a whole window per round trip.
	growWithin = 250 * time.Millisecond
	// maxLags is the number of consecutive updates without an empty queue after which a window shrinks.
	maxLags = 4
)

// window is one stream's receive window. It starts at the connection's [pathWindow], grows while the stream's reader keeps up, and
// shrinks when the reader falls behind. Growth comes from a pool that all of the connection's streams share.
type window struct {
	extra    int   // taken from the pool
	balance  int64 // bytes granted by WINDOW_UPDATE, minus bytes received
	consumed int   // bytes consumed but not yet granted again
	granted  bool  // there has been a grant
	renewed  int64 // time of the last grant
	emptied  bool  // the queue has been empty since then
	lags     int   // consecutive grants without an empty queue
}

// receiving reports whether more data is welcome on s. conn.mu must be held.
func (s *stream) receiving() bool { return !s.ended && !s.reset && s.readErr == nil }

// grant marks n bytes as consumed, so that the remote side may send that many more on
// the connection, and on s if s is not nil. c.mu must be held.
func (c *conn) grant(s *stream, n int) {
	if n <= 0 {
		return
	}

	c.consumed += n
	c.renewConnWindow()
	c.pathWindow.countHeld(c)
	if s == nil || !s.receiving() {
		return
	}

	w := &s.window
	w.consumed += n
	if w.consumed < w.grantSize(c) {
		return
	}

	now := sock.Nanotime()
	c.pathWindow.noteBulk(c, now)
	w.resize(c, now)
	s.renewWindow(c)
}

// grantSize returns how much of w must be consumed before a WINDOW_UPDATE is sent.
func (w *window) grantSize(c *conn) int {
	if !w.granted { // the sender may be waiting for it; see stream.awaitsGrant
		return streamWindow / 2
	}

	// Credit that is withheld can't be in flight, which matters on a distant path.
	return (max(streamWindow, c.pathWindow.size/4) + w.extra) / 2
}

func (c *conn) renewConnWindow() {
	if c.consumed >= c.grantSize() {
		c.sendWindowUpdate(0, c.consumed)
		c.recvWindow += int64(c.consumed)
		c.consumed = 0
	}
}

func (s *stream) renewWindow(c *conn) {
	w := &s.window
	if w.consumed > 0 {
		c.sendWindowUpdate(s.id, w.consumed)
		w.balance += int64(w.consumed)
		w.consumed = 0
	}
}

func (c *conn) sendWindowUpdate(id uint32, n int) {
	if !c.closing {
		c.control = appendWindowUpdate(c.control, id, n)
		c.wakeWriter()
	}
}

// grantSize returns how much of the connection's window must be consumed before a WINDOW_UPDATE is sent.
func (c *conn) grantSize() int { return min(c.limits.Window/2, 1<<20) }

// resize grows or shrinks w, based on how the stream was read since the last grant.
func (w *window) resize(c *conn, now int64) {
	soon := w.granted && time.Duration(now-w.renewed) < growWithin+c.pathWindow.rtt
	w.granted, w.renewed = true, now

	size := c.pathWindow.size + w.extra
	switch {
	case w.emptied:
		w.emptied, w.lags = false, 0
		if soon {
			free := c.limits.growthPool() - c.grantSize() - c.extraWindow
			size += min(size, max(free, 0))
		}
	case w.lags+1 < maxLags:
		w.lags++
	default:
		w.lags = 0
		size /= 2
	}

	size = min(size, maxGrownWindow, c.limits.StreamWindow)
	grown := max(size-c.pathWindow.size, 0) - w.extra
	c.extraWindow += grown
	w.extra += grown
	w.consumed += grown
}

// reclaimWindow returns a stream's share of the shared window.
func (s *stream) reclaimWindow(c *conn) {
	c.extraWindow -= s.window.extra
	s.window.extra = 0
}

// sendable returns how many bytes s may send now, which can be negative. Only the writer may call it. c.mu must be held.
func (s *stream) sendable(c *conn) int64 {
	n := min(s.sendWindow, c.sendWindow)
	if s.awaitsGrant && c.peer.holdsBodies {
		return min(n, s.replayable.Limit()-s.sent)
	}

	return n
}
