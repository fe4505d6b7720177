package http2

import (
	"encoding/binary"

	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/sock"
)

// dataFrame is a DATA frame whose payload is being read.
type dataFrame struct {
	id      uint32 // 0 if the data is dropped
	left    int
	padding int
	end     bool
	open    bool // a frame is in progress
	large   bool // for [nagleDetector]
}

// headerBlock is a header block whose CONTINUATION is still to come.
type headerBlock struct {
	id            uint32 // 0 for none
	end           bool
	continuations int
	since         int64
	b             []byte
}

// consume handles what was read, up to an incomplete frame.
func (c *conn) consume() error {
	b := c.in
	if c.prefaceRead < len(preface) {
		n := min(len(preface)-c.prefaceRead, b.W-b.R)
		if string(b.B[b.R:b.R+n]) != preface[c.prefaceRead:c.prefaceRead+n] {
			return errPreface
		}
		b.R += n
		c.prefaceRead += n
	}
	for more := true; more && b.R < b.W; {
		var err error
		if c.data.open {
			c.readData()
		} else if more, err = c.readFrame(); err != nil {
			return err
		}
	}
	if b.R < b.W {
		if b.R > 0 {
			b.Compact(0)
		}
		return nil
	}
	c.in = nil
	b.Release()
	return nil
}

// readFrame handles one frame, or only the header of a DATA frame. It returns false if it needs more input.
func (c *conn) readFrame() (bool, error) {
	b := c.in
	rest := b.Unread()
	if len(rest) < headerSize {
		return false, nil
	}
	h := parseHeader(rest)
	switch {
	case h.length > maxFrame:
		return false, errTooLong
	case !c.gotSettings && (h.kind != frameSettings || h.flags&flagAck != 0):
		return false, errFirstSettings
	case c.headers.id != 0 && (h.kind != frameContinuation || h.stream != c.headers.id):
		return false, errContinuation
	case h.kind == frameData:
		return c.handleData(h, rest[headerSize:])
	case len(rest) < headerSize+h.length:
		return false, nil
	}
	b.R += headerSize + h.length
	return true, c.handle(h, rest[headerSize:headerSize+h.length])
}

// handle handles every frame but DATA.
func (c *conn) handle(h frameHeader, p []byte) error {
	switch h.kind {
	case frameHeaders:
		return c.handleHeaders(h, p)
	case frameContinuation:
		return c.handleContinuation(h, p)
	case framePriority:
		return c.handlePriority(h, p)
	case frameReset:
		return c.handleReset(h, p)
	case frameSettings:
		return c.handleSettings(h, p)
	case framePush:
		return errPush
	case framePing:
		return c.handlePing(h, p)
	case frameGoAway:
		if h.stream != 0 {
			return errNotOnZero
		}
		if len(p) < 8 {
			return errFrameSize
		}
		c.handler.onGoAway(binary.BigEndian.Uint32(p) & lastStream)
		return c.countControl()
	case frameWindowUpdate:
		return c.handleWindowUpdate(h, p)
	default:
		return c.countControl() // RFC 9113 section 4.1: unknown ones are ignored
	}
}

// handleData handles the header of a DATA frame. p is the part of the payload that has been read.
func (c *conn) handleData(h frameHeader, p []byte) (bool, error) {
	if h.stream == 0 {
		return false, errOnZero
	}
	used, left, padding := headerSize, h.length, 0
	if h.flags&flagPadded != 0 {
		switch {
		case h.length == 0:
			return false, errFrameSize
		case len(p) == 0:
			return false, nil
		}
		padding = int(p[0])
		used++
		if left--; padding > left {
			return false, errPadding
		}
		left -= padding
	}
	c.in.R += used
	end := h.flags&flagEndStream != 0
	id, err := c.acceptData(h, left, end)
	if err != nil {
		return false, err
	}
	c.data = dataFrame{id: id, left: left, padding: padding, end: end, open: true, large: h.length >= minNagleFrame}
	if left+padding == 0 {
		c.readData()
	}
	return true, nil
}

// acceptData counts a DATA frame with size bytes of data against the windows. It returns the stream ID, or 0 if the data must be dropped.
func (c *conn) acceptData(h frameHeader, size int, end bool) (uint32, error) {
	c.mu.Lock()
	s := c.streams.get(h.stream)
	switch {
	case s == nil && !c.wasOpened(h.stream):
		defer c.mu.Unlock()
		if h.stream > c.highestID {
			return 0, errIdle
		}
		return 0, errClosedStream
	case int64(h.length) > c.recvWindow:
		defer c.mu.Unlock()
		return 0, errOverrun
	}
	c.recvWindow -= int64(h.length)
	c.pathWindow.countHeld(c)
	c.saturation.count(c, size)
	c.grant(nil, h.length-size) // the padding, and its length
	code := NoError
	switch {
	case c.leftovers != nil && c.dropLeftover(h.stream, size, end):
		c.mu.Unlock()
		return 0, c.countControl()
	case s == nil, s.resetByPeer:
		c.grant(nil, size)
		inFlight := s == nil && h.stream <= c.resetUpTo // it may have been sent before our reset arrived
		wide := c.pathWindow.widest > streamWindow
		c.mu.Unlock()
		if inFlight && wide && size > 0 { // a wide window holds more small frames than the control budget allows
			return 0, nil
		}
		if inFlight {
			return 0, c.countControl()
		}
		return 0, c.refuse(h.stream, StreamClosed)
	case s.ended, s.abandonedAt != 0:
		code = StreamClosed
	case int64(h.length) > int64(c.pathWindow.widest)+s.window.balance:
		code = FlowControlError
	case end && s.declined && s.received+int64(size) < s.expected:
		c.abandon(s, size)
		c.mu.Unlock()
		return 0, nil
	default:
		s.window.balance -= int64(h.length)
		s.window.consumed += h.length - size
		s.received += int64(size)
		if s.expected >= 0 && (s.received > s.expected || end && s.received != s.expected) {
			code = ProtocolError
		}
	}
	if code != NoError {
		c.grant(nil, size)
		c.mu.Unlock()
		return 0, c.resetMalformed(s, h.stream, code)
	}
	if size > 0 {
		c.allowControl(controlPerData)
	}
	c.mu.Unlock()
	if size == 0 && !end {
		return h.stream, c.countControl()
	}
	return h.stream, nil
}

// readData consumes the available part of a DATA frame's payload.
func (c *conn) readData() {
	b, d := c.in, &c.data
	if n := min(d.left, b.W-b.R); n > 0 {
		if d.id != 0 {
			c.receive(d.id, b.B[b.R:b.R+n])
		}
		d.left -= n
		b.R += n
	}
	n := min(d.padding, b.W-b.R)
	d.padding -= n
	b.R += n
	if d.left+d.padding > 0 {
		c.nagle.midBody = d.large
		return
	}
	c.nagle.midBody = d.large && !d.end
	if d.id != 0 && d.end {
		c.receiveEnd(d.id, nil)
	}
	*d = dataFrame{}
}

func (c *conn) handleHeaders(h frameHeader, p []byte) error {
	if h.stream == 0 {
		return errOnZero
	}
	padding := 0
	if h.flags&flagPadded != 0 {
		if len(p) == 0 {
			return errFrameSize
		}
		padding = int(p[0])
		p = p[1:]
	}
	dependsOnItself := false
	if h.flags&flagPriority != 0 {
		if len(p) < 5 {
			return errFrameSize
		}
		dependsOnItself = binary.BigEndian.Uint32(p)&lastStream == h.stream
		p = p[5:]
	}
	if padding > len(p) {
		return errPadding
	}
	if dependsOnItself {
		return errSelf
	}
	p = p[:len(p)-padding]
	end := h.flags&flagEndStream != 0
	if h.flags&flagEndHeaders != 0 {
		return c.handleBlock(h.stream, p, end)
	}
	c.headers = headerBlock{id: h.stream, end: end, since: sock.Nanotime(), b: append(c.headers.b[:0], p...)}
	return nil
}

func (c *conn) handleContinuation(h frameHeader, p []byte) error {
	if c.headers.id == 0 {
		return errContinuation
	}
	// A compressed block is hardly ever longer than its fields.
	c.headers.continuations++
	if c.headers.continuations > c.limits.Continuations || len(c.headers.b)+len(p) > int(c.listLimits.ListSize)+maxFrame {
		return &ConnError{EnhanceYourCalm, ErrContinuations}
	}
	c.headers.b = append(c.headers.b, p...)
	if h.flags&flagEndHeaders == 0 {
		return nil
	}
	block := c.headers
	c.headers = headerBlock{}
	return c.handleBlock(block.id, block.b, block.end)
}

// handleBlock handles a complete header block.
func (c *conn) handleBlock(id uint32, block []byte, end bool) error {
	c.mu.Lock()
	s := c.streams.get(id)
	if c.leftovers != nil && end { // trailers
		c.endLeftover(id)
	}
	c.mu.Unlock()
	return c.handler.onHeaders(id, s, block, end)
}

// skipBlock decodes a header block that is dropped, as that may change the decoder's table.
func (c *conn) skipBlock(block []byte) error {
	c.dec.Begin(block, nil, c.listLimits)
	if _, err := c.dec.End(); err != nil && !isListTooLarge(err) {
		return &ConnError{CompressionError, err}
	}
	return nil
}

func (c *conn) handlePriority(h frameHeader, p []byte) error {
	switch {
	case h.stream == 0:
		return errOnZero
	case len(p) != 5:
		return c.streamError(h.stream, FrameSizeError)
	case binary.BigEndian.Uint32(p)&lastStream == h.stream:
		return c.streamError(h.stream, ProtocolError)
	}
	return c.countControl()
}

// streamError resets a stream in any state.
func (c *conn) streamError(id uint32, code ErrCode) error {
	c.mu.Lock()
	s, idle := c.streams.get(id), id > c.highestID
	c.mu.Unlock()
	switch {
	case s != nil:
		return c.resetMalformed(s, id, code)
	case idle: // resetting a stream that was never opened would itself be an error
		return &ConnError{code, errSelf.Err}
	}
	return c.refuse(id, code)
}

func (c *conn) handleReset(h frameHeader, p []byte) error {
	switch {
	case h.stream == 0:
		return errOnZero
	case len(p) != 4:
		return errFrameSize
	}
	c.mu.Lock()
	s, idle := c.streams.get(h.stream), h.stream > c.highestID
	answered := false
	if s != nil {
		s.resetByPeer = true
		x, serves := s.owner.(*serverStream)
		answered = serves && x.ex.Responded()
		if serves && !answered && !s.resetEarly {
			s.resetEarly = true
			c.earlyResets++
		}
	}
	delete(c.leftovers, h.stream)
	c.mu.Unlock()
	switch {
	case idle:
		return errIdle
	case s == nil:
		return c.countControl()
	}
	code := ErrCode(binary.BigEndian.Uint32(p))
	c.resetStream(s, h.stream, &l7.Error{Reason: c.lostReason, Err: &ResetError{Code: code}}, nil)
	if c.isClient {
		return nil
	}
	if answered { // not a rapid reset: the client waited for the application to respond
		return nil
	}
	return c.countPeerReset()
}

func (c *conn) handlePing(h frameHeader, p []byte) error {
	switch {
	case h.stream != 0:
		return errNotOnZero
	case len(p) != 8:
		return errFrameSize
	case h.flags&flagAck != 0:
		c.handler.onPong(binary.BigEndian.Uint64(p))
		return c.countControl()
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.control = appendPing(c.control, true, p)
	return c.countControlReply(headerSize + 8)
}

func (c *conn) handleWindowUpdate(h frameHeader, p []byte) error {
	if len(p) != 4 {
		return errFrameSize
	}
	n := int64(binary.BigEndian.Uint32(p) & maxWindow)
	c.mu.Lock()
	s := c.streams.get(h.stream)
	code := NoError
	switch {
	case h.stream == 0:
		defer c.mu.Unlock()
		switch {
		case n == 0:
			return errNoIncrement
		case c.sendWindow+n > maxWindow:
			return errWindow
		}
		c.growSendWindow(n)
		return c.countWindowUpdate(n)
	case h.stream > c.highestID:
		c.mu.Unlock()
		return errIdle
	case s == nil:
	case n == 0:
		code = ProtocolError
	case s.sendWindow+n > maxWindow:
		code = FlowControlError
	default:
		s.awaitsGrant = false
		if s.sendWindow += n; s.needsWindow && s.sendWindow > 0 {
			c.enqueue(s)
		}
	}
	if code != NoError {
		c.mu.Unlock()
		return c.resetMalformed(s, h.stream, code)
	}
	defer c.mu.Unlock()
	return c.countWindowUpdate(n)
}

// growSendWindow grows the connection's window, and enqueues the streams that were waiting for it. c.mu must be held.
func (c *conn) growSendWindow(n int64) {
	wasClosed := c.sendWindow <= 0
	if c.sendWindow += n; !wasClosed || c.sendWindow <= 0 {
		return
	}
	for _, s := range c.streams.all() {
		if s.needsWindow && s.sendWindow > 0 {
			c.enqueue(s)
		}
	}
}
