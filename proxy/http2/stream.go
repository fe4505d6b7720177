package http2

import (
	"errors"
	"io"
	"sync/atomic"

	"github.com/meshd/meshd/proxy/hpack"
	"github.com/meshd/meshd/proxy/http1"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/sock"
)

// streamOwner is the exchange on a stream: a [serverStream] or a [clientStream]. The
// connection's writer pulls from it what is to be sent.
type streamOwner interface {
	// writeHead appends the heads that are there, with conn.beginHead and conn.endHead, up
	// to the final one. That of a client calls conn.open before. end says that the stream
	// ended with the head. l7.ErrPending means that a later Wake of the stream brings the
	// rest. Only the writer calls this method and the following, without the lock.
	writeHead() (end bool, err error)
	// pull is Next of an [l7.Body], with the stream as Waker.
	pull(limit int) ([]byte, error)
	// trailers are valid after io.EOF.
	trailers() http1.Fields
	// pullFailed gets an error of writeHead or pull, and returns the code to reset the
	// stream with.
	pullFailed(err error) ErrCode
	// written is the writer's last call: nothing more will be sent. From here on the stream
	// may be detached.
	written()
	// onReset is called at most once, by any goroutine, without the lock and before written:
	// the stream was reset, or its connection was lost.
	onReset(err *l7.Error)
	// recycle is the very last call, after conn.detach: nothing points to the stream.
	recycle()
}

// stream is one stream of a connection. What it receives is an [l7.Body], which the reader
// fills. What it sends is pulled from its owner by the writer. It is used again, also for
// other connections.
type stream struct {
	conn  atomic.Pointer[conn] // changes only while the stream is not in use
	owner streamOwner
	id    uint32

	// What is received; under conn.mu.
	firstChunk, lastChunk *sock.Buffer

	queued        int // bytes in the chunks
	lent          int // bytes that the last Next returned
	window        window
	received      int64 // bytes in total
	expected      int64 // the same at the end, -1 if unknown
	ended         bool  // the end came
	readToEnd     bool  // and Next returned it
	declined      bool  // a status of 300 or more was sent: the client may give up its request
	abandonedAt   int64 // when it did, 0 if not
	readErr       *l7.Error
	trailerFields http1.Fields
	waker         l7.Waker
	waitingSince  int64 // 0 if the consumer doesn't wait
	waited        int64 // how long it waited before
	blocked       bool  // the consumer waits for wakeBlocked
	wakeBlocked   chan struct{}

	// What is sent; under conn.mu.
	nextReady   *stream
	ready       bool // in the list of ready streams
	sendWindow  int64
	needsWindow bool // has data to send, and no window
	reset       bool // or the connection ended
	resetErr    *l7.Error
	resetByPeer bool
	detached    bool
	pinned      bool // a reset is under way, or the reader uses the stream: the writer must wait
	readyAgain  bool // Wake was called while pinned

	// The writer's.
	headWritten bool
	isWritten   bool // written was called
	pending     []byte
	pendingEnd  bool
	sent        int64
}

// begin prepares s for a new exchange.
func (s *stream) begin(c *conn, o streamOwner) {
	s.owner = o
	s.id, s.firstChunk, s.lastChunk, s.queued, s.lent, s.window, s.received, s.expected = 0, nil, nil, 0, 0, window{}, 0, -1
	s.ended, s.readToEnd, s.readErr, s.trailerFields, s.waker, s.waitingSince, s.waited, s.blocked = false, false, nil, nil, nil, 0, 0, false
	s.declined, s.abandonedAt = false, 0
	if s.wakeBlocked == nil {
		s.wakeBlocked = make(chan struct{}, 1)
	}
	s.ready, s.needsWindow, s.reset, s.resetErr, s.resetByPeer, s.detached, s.pinned, s.readyAgain = false, false, false, nil, false, false, false, false
	s.headWritten, s.isWritten, s.pending, s.pendingEnd, s.sent = false, false, nil, false, 0
	s.conn.Store(c)
}

// Wake makes s ready for the writer: it is the Waker of what s sends.
func (s *stream) Wake() {
	c := s.conn.Load()
	if c == nil {
		return
	}
	c.mu.Lock()
	if !s.detached && s.conn.Load() == c {
		c.enqueue(s)
	}
	c.mu.Unlock()
}

// Next implements [l7.Body].
func (s *stream) Next(limit int, w l7.Waker) ([]byte, error) {
	c := s.conn.Load()
	c.mu.Lock()
	defer c.mu.Unlock()
	s.takeBack(c)
	for {
		switch {
		case s.queued > 0:
			return s.lend(limit)
		case s.readErr != nil:
			return nil, s.readErr
		case s.ended:
			s.readToEnd = true
			return nil, io.EOF
		}
		if s.waitingSince == 0 && s.expected >= 0 {
			s.waitingSince = sock.Nanotime()
		}
		if w != nil {
			s.waker = w
			return nil, l7.ErrPending
		}
		s.blocked = true
		c.mu.Unlock()
		<-s.wakeBlocked
		c.mu.Lock()
	}
}

// lend returns the next bytes.
func (s *stream) lend(limit int) ([]byte, error) {
	b := s.firstChunk
	n := min(limit, b.W-b.R)
	view := b.B[b.R : b.R+n : b.R+n]
	b.R += n
	s.queued -= n
	s.lent = n
	if s.queued == 0 {
		s.window.emptied = true
		if s.ended {
			s.readToEnd = true
			return view, io.EOF
		}
	}
	return view, nil
}

// takeBack lets the peer send what was lent again, and releases memory.
func (s *stream) takeBack(c *conn) {
	if s.lent > 0 {
		c.grant(s, s.lent)
		s.lent = 0
	}
	for b := s.firstChunk; b != nil && b.R == b.W; b = s.firstChunk {
		s.firstChunk = b.Next
		b.Release()
	}
	if s.firstChunk == nil {
		s.lastChunk = nil
	}
}

// Trailers implements [l7.Body].
func (s *stream) Trailers() http1.Fields { return s.trailerFields }

// Blocking implements [l7.Body].
func (*stream) Blocking() bool { return false }

// Cancel implements [l7.Body]: it drops what comes from now on.
func (s *stream) Cancel(r l7.Reason) {
	c := s.conn.Load()
	if c == nil || r == l7.None {
		return
	}
	c.mu.Lock()
	if s.readToEnd || s.readErr != nil || s.detached {
		c.mu.Unlock()
		return
	}
	s.readErr = &l7.Error{Reason: r}
	w := s.discard(c)
	c.mu.Unlock()
	wake(w)
}

func wake(w l7.Waker) {
	if w != nil {
		w.Wake()
	}
}

// discard drops the data that was not lent yet. The caller must wake the Waker that it
// returns, without the lock.
func (s *stream) discard(c *conn) l7.Waker {
	c.grant(nil, s.queued)
	s.queued = 0
	for b := s.firstChunk; b != nil; b = b.Next {
		b.R = b.W
	}
	return s.wakeConsumer()
}

// wakeConsumer wakes a consumer that is blocked. The caller must wake the Waker that it
// returns, without the lock.
func (s *stream) wakeConsumer() l7.Waker {
	if s.waitingSince != 0 {
		s.waited += sock.Nanotime() - s.waitingSince
		s.waitingSince = 0
	}
	if s.blocked {
		s.blocked = false
		s.wakeBlocked <- struct{}{}
	}
	w := s.waker
	s.waker = nil
	return w
}

// receive queues data for the stream's consumer.
func (c *conn) receive(id uint32, data []byte) {
	c.mu.Lock()
	s := c.streams[id]
	if s == nil || s.readErr != nil || s.reset {
		c.grant(nil, len(data))
		c.mu.Unlock()
		return
	}
	s.queued += len(data)
	for len(data) > 0 {
		if s.lastChunk == nil || s.lastChunk.W == len(s.lastChunk.B) {
			pool := &chunks
			if len(data) > chunks.Size {
				pool = &largeChunks
			}
			b := pool.Get()
			if s.lastChunk == nil {
				s.firstChunk = b
			} else {
				s.lastChunk.Next = b
			}
			s.lastChunk = b
		}
		n := copy(s.lastChunk.B[s.lastChunk.W:], data)
		s.lastChunk.W += n
		data = data[n:]
	}
	w := s.wakeConsumer()
	c.mu.Unlock()
	wake(w)
}

// receiveEnd ends what the stream receives. It keeps trailers as they are. It reports false
// if the body is shorter than declared.
func (c *conn) receiveEnd(id uint32, trailers http1.Fields) bool {
	c.mu.Lock()
	c.endLeftover(id) // the response may have ended in the middle of the last frame
	s := c.streams[id]
	if s == nil || s.expected >= 0 && s.received != s.expected {
		c.mu.Unlock()
		return s == nil
	}
	s.ended, s.trailerFields = true, trailers
	w := s.wakeConsumer()
	c.mu.Unlock()
	wake(w)
	return true
}

// resetStream ends a stream, and reports false if that is over. Its consumer gets err, unless
// all data came already. With a code the peer gets RST_STREAM.
func (c *conn) resetStream(s *stream, id uint32, err *l7.Error, code *ErrCode) bool {
	w, ok := c.beginReset(s, id, err, code)
	if ok {
		c.finishReset(s, err, w)
	}
	return ok
}

// beginReset is the first half of resetStream. If it returns true, the caller must call
// finishReset, without a lock; until then the stream is not used again. id is 0 for a stream
// that was not opened yet; then the caller must prevent that it is detached meanwhile.
func (c *conn) beginReset(s *stream, id uint32, err *l7.Error, code *ErrCode) (w l7.Waker, ok bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if id != 0 && c.streams[id] != s || s.reset || s.detached {
		return nil, false
	}
	s.reset, s.pinned, s.resetErr = true, true, err
	if code != nil && s.id != 0 && !c.closing {
		c.control = appendReset(c.control, s.id, *code)
		c.resetUpTo = max(c.resetUpTo, s.id)
		c.wakeWriter()
	}
	if s.ended || s.readErr != nil {
		return nil, true
	}
	s.readErr = err
	if c.isClient && code == nil { // the upstream ended it: the data that came before is valid
		return s.wakeConsumer(), true
	}
	return s.discard(c), true
}

// finishReset is the second half of resetStream.
func (c *conn) finishReset(s *stream, err *l7.Error, w l7.Waker) {
	o := s.owner
	o.onReset(err)
	wake(w)
	c.mu.Lock()
	s.pinned = false
	if !s.detached {
		c.enqueue(s)
	}
	unused := s.detached && !s.ready
	c.mu.Unlock()
	if unused {
		o.recycle()
	}
}

// detach removes a stream from its connection, after owner.written and when its consumer is
// done, and recycles it as soon as nothing points to it.
func (c *conn) detach(s *stream) {
	c.mu.Lock()
	if s.id != 0 {
		delete(c.streams, s.id)
		if !s.ended && !s.resetByPeer {
			c.resetUpTo = max(c.resetUpTo, s.id)
		}
	}
	s.discard(c)
	s.takeBack(c)
	c.reclaimWindow(s)
	s.detached = true
	unused := !s.ready && !s.pinned // otherwise the writer, or finishReset, recycles it
	if len(c.streams) == 0 {
		if c.closing {
			c.wakeWriter()
		} else if c.wakeWhenIdle {
			c.nc.Interrupt()
		}
	}
	c.mu.Unlock()
	if unused {
		s.owner.recycle()
	}
}

// enqueue makes s ready for the writer. c.mu must be held.
func (c *conn) enqueue(s *stream) {
	s.needsWindow = false
	if s.ready {
		return
	}
	s.ready, s.nextReady = true, nil
	if c.lastReady == nil {
		c.firstReady = s
	} else {
		c.lastReady.nextReady = s
	}
	c.lastReady = s
	c.wakeWriter()
}

func isListTooLarge(err error) bool { return errors.Is(err, hpack.ErrListTooLarge) }
