package http2

import (
	"io"
	"runtime"

	"github.com/meshd/meshd/proxy/http1"
	"github.com/meshd/meshd/proxy/l7"
)

const (
	// headRoom is the free space required in the write buffer before pulling from a stream.
	headRoom = 2 << 10
	// minPull is how much to pull even when the window is closed, in order to detect the end of the data.
	minPull = 1 << 10
)

// wakeWriter wakes the writer, or starts it. c.mu must be held.
func (c *conn) wakeWriter() {
	switch {
	case !c.writerRuns:
		c.writerRuns, c.writerMayEnd = true, false
		go c.writeFunc()
	case c.writerWaits:
		c.writerWaits = false
		c.writerWake <- struct{}{}
	}
}

// write is the writer's loop. It exits when idle if writerMayEnd is set, or when the connection and all streams have ended.
func (c *conn) write() {
	c.mu.Lock()
	for {
		for c.firstReady == nil && len(c.control) == 0 && c.settingAcks == 0 {
			if c.closing && c.streams.len() == 0 {
				c.mu.Unlock()
				close(c.writerEnded)
				return
			}
			if c.writerMayEnd {
				c.writerRuns, c.writerMayEnd = false, false
				c.mu.Unlock()
				return
			}
			c.writerWaits = true
			c.mu.Unlock()
			<-c.writerWake
			c.mu.Lock()
		}
		c.writerMayEnd = false
		c.mu.Unlock()
		// Yield so that more streams become ready for the same write. Under high concurrency, this
		// saves a quarter to a third of the CPU time per exchange, even on two CPUs.
		runtime.Gosched()
		c.fill()
		c.flush()
		c.mu.Lock()
	}
}

// fill fills the write buffer with what is ready.
func (c *conn) fill() {
	pool := &buffers
	if c.outFull {
		pool = &largeBuffers
	}
	c.outBuffer = pool.Get()
	c.out = c.outBuffer.B[:0]
	c.mu.Lock()
	c.fillControl()
	for c.firstReady != nil && len(c.out)+headRoom <= len(c.outBuffer.B) {
		s := c.firstReady
		if c.firstReady = s.nextReady; c.firstReady == nil {
			c.lastReady = nil
		}
		s.nextReady, s.ready = nil, false
		if s.pinned {
			s.readyAgain = true
			continue
		}
		// A stream that was not opened yet learns from writeHead that it needs another connection.
		detached, over := s.detached, s.reset || c.writeFailed && s.id != 0
		c.mu.Unlock()
		switch {
		case detached:
			s.owner.recycle()
		case s.isWritten:
		case over:
			s.endWriting()
		default:
			c.writeStream(s)
		}
		c.mu.Lock()
	}
	c.outFull = c.firstReady != nil
	c.mu.Unlock()
}

// fillControl writes the frames that are not subject to flow control.
func (c *conn) fillControl() {
	c.out = append(c.out, c.control...)
	c.control, c.answerBytes = c.control[:0], 0
	if cap(c.control) > 4<<10 {
		c.control = nil
	}
	for ; c.settingAcks > 0; c.settingAcks-- {
		c.out = appendHeader(c.out, 0, frameSettings, flagAck, 0)
		c.enc.SetLimit(c.tableSize)
	}
}

// flush sends the write buffer.
func (c *conn) flush() {
	c.mu.Lock()
	failed := c.writeFailed
	c.mu.Unlock()
	if len(c.out) > 0 && !failed {
		if _, err := c.nc.Write(c.out, c.writeTimeout); err != nil {
			c.abort(l7.None)
		}
	}
	c.out = nil
	c.outBuffer.Release()
	c.outBuffer = nil
}

// abort resets the connection. The reader then ends its streams.
func (c *conn) abort(r l7.Reason) {
	c.mu.Lock()
	c.writeFailed = true
	if c.abortReason == l7.None {
		c.abortReason = r
	}
	c.mu.Unlock()
	c.nc.Abort()
}

// writeStream writes a stream's pending output, up to one frame of data.
func (c *conn) writeStream(s *stream) {
	if !s.headWritten {
		end, err := s.owner.writeHead()
		switch {
		case err == l7.ErrPending: //nolint:errorlint // never wrapped, by contract
			return
		case err != nil:
			c.pullFailed(s, err)
			return
		}
		s.headWritten = true
		if end {
			c.endStream(s)
			return
		}
	}
	c.writeBody(s)
}

// endWriting tells the owner that nothing more will be written.
func (s *stream) endWriting() {
	s.isWritten, s.pending = true, nil
	s.owner.written()
}

// endStream is called after the end of the stream was written.
func (c *conn) endStream(s *stream) {
	if !c.isClient {
		c.mu.Lock()
		early := !s.ended && !s.reset && s.abandonedAt == 0
		if early {
			s.reset = true // RFC 9113 section 8.1: the rest of the request is not needed
			c.resetUpTo = max(c.resetUpTo, s.id)
		}
		awaited := early && c.awaitLeftover(s)
		c.mu.Unlock()
		if awaited {
			c.out = appendWindowUpdate(c.out, s.id, leftoverWindow)
		} else if early {
			c.out = appendReset(c.out, s.id, NoError)
		}
	}
	s.endWriting()
}

// pullFailed resets a stream whose owner returned an error.
func (c *conn) pullFailed(s *stream, err error) {
	code := s.owner.pullFailed(err)
	if s.id != 0 {
		c.resetStream(s, s.id, l7.AsError(err), &code)
	}
	s.endWriting()
}

// writeBody writes up to one full frame of data, and ends the stream if the body is complete.
func (c *conn) writeBody(s *stream) {
	frame, written := -1, 0 // offset of the last DATA frame; bytes written in this call
	c.mu.Lock()
	window := int(max(min(s.sendable(c), maxFrame), 0)) // only the writer uses it up
	c.mu.Unlock()
	for {
		if len(s.pending) == 0 && !s.pendingEnd {
			view, err := s.owner.pull(max(window-written, minPull))
			switch {
			case err == io.EOF: //nolint:errorlint // io.EOF is never wrapped, by contract
				s.pendingEnd = true
			case err == l7.ErrPending: //nolint:errorlint // never wrapped, by contract
				c.useWindow(s, written)
				return
			case err != nil:
				c.useWindow(s, written)
				c.pullFailed(s, err)
				return
			}
			s.pending = view
		}
		if len(s.pending) == 0 && s.pendingEnd {
			c.useWindow(s, written)
			c.writeEnd(s, frame)
			return
		}
		n := min(len(s.pending), window-written, len(c.outBuffer.B)-len(c.out)-headerSize)
		if n <= 0 {
			c.useWindow(s, written)
			c.continueLater(s)
			return
		}
		frame = len(c.out)
		c.out = append(appendHeader(c.out, n, frameData, 0, s.id), s.pending[:n]...)
		s.pending = s.pending[n:]
		s.sent += int64(n)
		written += n
	}
}

// writeEnd writes the trailers, or sets END_STREAM on the last DATA frame. frame is that frame's offset, or -1.
func (c *conn) writeEnd(s *stream, frame int) {
	trailers := s.owner.trailers()
	switch {
	case len(trailers) > 0:
		mark := c.beginHead()
		c.out = c.enc.Begin(c.out)
		for i := range trailers {
			if !http1.ForbiddenTrailer(trailers[i].ID) {
				c.out = c.enc.Field(c.out, &trailers[i])
			}
		}
		c.endHead(mark, s.id, true)
	case frame >= 0:
		c.out[frame+4] |= flagEndStream
	default:
		c.out = appendHeader(c.out, 0, frameData, flagEndStream, s.id)
	}
	c.endStream(s)
}

// useWindow counts what was written against the windows.
func (c *conn) useWindow(s *stream, n int) {
	if n == 0 {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	s.sendWindow -= int64(n)
	c.sendWindow -= int64(n)
	c.saturation.count(c, n)
	c.allowControl(controlPerData)
	c.windowOwed += 2 * int64(n) // for the stream, and for the connection
}

// continueLater requeues a stream that still has data: behind all others, or once its window opens.
func (c *conn) continueLater(s *stream) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if s.sendable(c) > 0 {
		c.enqueue(s)
		return
	}
	s.needsWindow = true
}

// beginHead begins a header block in the write buffer: the caller appends to c.out with c.enc,
// pseudo-header fields first.
func (c *conn) beginHead() (mark int) {
	mark = len(c.out)
	c.out = append(c.out, make([]byte, headerSize)...)
	return mark
}

// endHead frames the bytes appended since beginHead.
func (c *conn) endHead(mark int, id uint32, end bool) {
	flags := byte(flagEndHeaders)
	if end {
		flags |= flagEndStream
	}
	n := len(c.out) - mark - headerSize
	if n <= maxFrame {
		appendHeader(c.out[mark:mark], n, frameHeaders, flags, id) // overwrites beginHead's placeholder
		return
	}
	block := append([]byte(nil), c.out[mark+headerSize:]...)
	c.out = c.out[:mark]
	kind := byte(frameHeaders)
	for flags &^= flagEndHeaders; len(block) > 0; kind, flags = frameContinuation, 0 {
		part := block[:min(len(block), maxFrame)]
		if block = block[len(part):]; len(block) == 0 {
			flags |= flagEndHeaders
		}
		c.out = append(appendHeader(c.out, len(part), kind, flags, id), part...)
	}
}
