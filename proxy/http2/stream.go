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

// streamOwner is the exchange on a stream: a [serverStream] or a [clientStream]. The connection's writer pulls outgoing data from it.
type streamOwner interface {
	// writeHead appends the available heads, up to the final one, using conn.beginHead and conn.endHead. A client calls conn.open
	// first. end is set if the head ended the stream. l7.ErrPending means that the stream will be woken when the rest is
	// available. Only the writer calls this method and the following ones, without holding the lock.
	writeHead() (end bool, err error)
	// pull is like [l7.Body]'s Next, with the stream as the Waker.
	pull(limit int) ([]byte, error)
	// trailers returns the trailers, which are valid after io.EOF.
	trailers() http1.Fields
	// pullFailed handles an error from writeHead or pull, and returns the code to reset the stream with.
	pullFailed(err error) ErrCode
	// written is the writer's last call: nothing more will be sent. After it, the stream may be detached.
	written()
	// onReset is called at most once, by any goroutine, without the lock and before written:
	// the stream was reset, or its connection was lost.
	onReset(err *l7.Error)
	// recycle is the final call, after conn.detach, once nothing references the stream.
	recycle()
}

// stream is one stream of a connection. Its incoming data is an [l7.Body], which the reader fills. The writer
// pulls its outgoing data from its owner. Streams are reused, even across connections.
type stream struct {
	conn  atomic.Pointer[conn] // changes only while the stream is not in use
	owner streamOwner
	id    uint32

	// Receive state, guarded by conn.mu.
	firstChunk, lastChunk *sock.Buffer

	queued        int // bytes in the chunks
	lent          int // bytes that the last Next returned
	window        window
	received      int64 // bytes in total
	expected      int64 // expected total; -1 if unknown
	ended         bool  // the end of the stream has arrived
	readToEnd     bool  // Next has returned io.EOF
	declined      bool  // a status of 300 or higher was sent, so the client may abandon its request
	abandonedAt   int64 // when the client abandoned it, or 0
	readErr       *l7.Error
	trailerFields http1.Fields
	waker         l7.Waker
	waitingSince  int64 // 0 if the consumer doesn't wait
	waited        int64 // total time of earlier waits
	blocked       bool  // the consumer waits for wakeBlocked
	wakeBlocked   chan struct{}

	// Send state, guarded by conn.mu.
	nextReady   *stream
	ready       bool // in the list of ready streams
	sendWindow  int64
	needsWindow bool       // has data to send, and no window
	awaitsGrant bool       // sends only what can be replayed until a WINDOW_UPDATE shows that the application has the request
	replayable  *l7.Replay // sets the limit for awaitsGrant; may be nil
	reset       bool       // the stream was reset, or the connection ended
	resetErr    *l7.Error
	resetByPeer bool
	resetEarly  bool // counted in conn.earlyResets
	detached    bool
	pinned      bool // a reset is under way, or the reader uses the stream: the writer must wait
	readyAgain  bool // Wake was called while pinned

	// Owned by the writer.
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

// Wake marks s as ready for the writer. s is the Waker for its own outgoing data.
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
	s.releaseLent(c)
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

// lend returns the next queued bytes without copying them.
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

// releaseLent returns the lent bytes to the flow-control window, and releases their memory.
func (s *stream) releaseLent(c *conn) {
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

// Cancel implements [l7.Body]. Any further incoming data is dropped.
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
	s := c.streams.get(id)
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

// receiveEnd marks the end of the stream's incoming data. It retains trailers without
// copying them. It returns false if the body is shorter than declared.
func (c *conn) receiveEnd(id uint32, trailers http1.Fields) bool {
	c.mu.Lock()
	c.endLeftover(id) // the response may have ended in the middle of the last frame
	s := c.streams.get(id)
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

// resetStream ends a stream, and returns false if it has already ended. The consumer gets err,
// unless all data has already arrived. If code is not nil, RST_STREAM is sent.
func (c *conn) resetStream(s *stream, id uint32, err *l7.Error, code *ErrCode) bool {
	w, ok := c.beginReset(s, id, err, code)
	if ok {
		c.finishReset(s, err, w)
	}
	return ok
}

// beginReset is the first half of resetStream. If it returns true, the caller must call finishReset
// without holding a lock; until then, the stream is not reused. id is 0 for a stream that isn't open yet,
// in which case the caller must keep it from being detached in the meantime.
func (c *conn) beginReset(s *stream, id uint32, err *l7.Error, code *ErrCode) (w l7.Waker, ok bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if id != 0 && c.streams.get(id) != s || s.reset || s.detached {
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
	if c.isClient && code == nil { // the upstream ended it, so the data received so far is valid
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

// detach removes a stream from its connection, after owner.written and once its consumer
// is done. The stream is recycled as soon as nothing references it.
func (c *conn) detach(s *stream) {
	c.mu.Lock()
	if s.id != 0 {
		c.streams.remove(s.id)
		if !s.ended && !s.resetByPeer {
			c.resetUpTo = max(c.resetUpTo, s.id)
		}
	}
	s.discard(c)
	s.releaseLent(c)
	s.reclaimWindow(c)
	if s.resetEarly {
		s.resetEarly = false
		c.earlyResets--
	}
	s.detached = true
	unused := !s.ready && !s.pinned // otherwise the writer, or finishReset, recycles it
	if c.streams.len() == 0 {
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
