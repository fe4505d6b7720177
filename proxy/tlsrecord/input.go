package tlsrecord

import (
	"bytes"
	"crypto/tls"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"

	"github.com/meshd/meshd/proxy/sock"
)

const (
	// maxEmpty limits consecutive records without data, such as empty records and key updates, as in crypto/tls.
	maxEmpty = 16
	// maxMessage is the longest handshake message that is assembled: a ticket.
	maxMessage = 1 << 16
)

// input is a Conn's read state. Only the reading goroutine may use it.
type input struct {
	isClient bool
	lenient  bool // the connection may end between two records, as in crypto/tls
	keys     trafficKeys
	buf      *sock.Buffer // nil while empty
	filled   bool         // the last read filled its buffer
	huge     bool         // the reader last had room for a huge buffer
	plain    []byte       // decrypted, in buf, and not read yet
	message  []byte       // a handshake message that is not complete yet
	empty    int          // consecutive records without data
	request  sock.Requester
	frames   FrameHandler // nil unless frames are enabled
	err      error        // the final read error, or ErrBoundary; io.EOF after close_notify

	updateRequested bool // the remote side requested a key update

	ticketDecoder *ticketDecoder // nil unless the next record may be a ticket to keep
}

// Read reads the available data, blocking until there is some. It returns io.EOF only after
// close_notify. If the connection ends without one, it returns io.ErrUnexpectedEOF.
func (c *Conn) Read(p []byte) (int, error) {
	if len(p) == 0 {
		return 0, nil
	}
	return c.readRest(p, 0)
}

// readRest is Read for a p that already holds n bytes. It blocks only if n is 0.
func (c *Conn) readRest(p []byte, n int) (int, error) {
	defer c.in.releaseBuffer()
	c.in.huge = len(p) >= hugeCount*maxPlain
	for {
		m := copy(p[n:], c.in.plain)
		n, c.in.plain = n+m, c.in.plain[m:]
		switch {
		case n == len(p):
			return n, nil
		case c.in.err != nil || n > 0 && !c.in.hasRecord():
			if n > 0 {
				return n, nil
			}
			return 0, c.in.err
		case c.in.hasRecord():
			n += c.decrypt(p[n:])
		default:
			if err := c.fill(); err != nil {
				return 0, err
			}
		}
	}
}

// ReadPooled is like Read, but gets its buffer from b once data is available. The Conn holds no buffer of its own while it waits.
func (c *Conn) ReadPooled(b sock.BufferSource) (int, error) {
	for len(c.in.plain) == 0 && c.in.err == nil {
		if c.in.hasRecord() {
			n := c.decryptPooled(b)
			if n > 0 {
				return n, nil
			}
			continue
		}
		c.in.releaseBuffer()
		if err := c.fill(); err != nil {
			return 0, err
		}
	}
	if len(c.in.plain) == 0 {
		c.in.releaseBuffer()
		return 0, c.in.err
	}
	return c.Read(b.GetBuffer())
}

// decryptPooled decrypts the next record directly into a buffer from b, followed by any others that have arrived. It returns 0, and
// gives the buffer back, if that record has no data.
func (c *Conn) decryptPooled(b sock.BufferSource) int {
	p := b.GetBuffer()

	n := c.decrypt(p)
	if n == 0 && len(c.in.plain) == 0 {
		b.PutBuffer()
		return 0
	}

	n, _ = c.readRest(p, n) // there is data, so any error is left for the next read

	return n
}

// RoundTrip is like sock.Conn.RoundTrip.
func (c *Conn) RoundTrip(r sock.Requester) (int, error) {
	if c.Buffered() {
		return 0, sock.ErrStale
	}
	c.in.request = r
	n, err := c.t.RoundTrip((*source)(c))
	c.in.request = nil
	if n == 0 {
		return 0, c.readError(err)
	}
	c.in.buf.W = n
	c.in.filled = n == len(c.in.buf.B)
	return c.ReadPooled(r)
}

// Buffered reports whether anything, data or otherwise, has been read from the
// connection but not yet returned. Only the reading goroutine may call it.
func (c *Conn) Buffered() bool { return c.in.buf != nil || c.in.err != nil }

// releaseBuffer releases the buffer if it is empty.
func (in *input) releaseBuffer() {
	if b := in.buf; b != nil && b.R == b.W && len(in.plain) == 0 {
		b.Release()
		in.buf, in.plain = nil, nil
	}
}

// payloadSize returns the payload length from a record header.
func payloadSize(header []byte) int { return int(binary.BigEndian.Uint16(header[3:headerSize])) }

// hasRecord reports whether the buffer holds the whole next record, or enough of it to reject it.
func (in *input) hasRecord() bool {
	if in.buf == nil {
		return false
	}
	b := in.buf.Unread()
	return len(b) >= headerSize && (len(b) >= headerSize+payloadSize(b) || payloadSize(b) > maxPayload)
}

// fill reads more from the connection.
func (c *Conn) fill() error {
	in := &c.in
	var n, room int
	var err error
	if in.buf == nil {
		n, err = c.t.ReadPooled((*source)(c))
		if n > 0 {
			in.buf.W, room = n, len(in.buf.B)
		}
	} else {
		in.makeRoom()
		room = len(in.buf.B) - in.buf.W
		n, err = c.t.Read(in.buf.B[in.buf.W:])
		in.buf.W += n
	}
	if n > 0 {
		in.filled = n == room
		return nil
	}
	return c.readError(err)
}

// readError records a connection error if it is permanent, and returns it.
func (c *Conn) readError(err error) error {
	if err == nil || errors.Is(err, sock.ErrStale) || errors.Is(err, sock.ErrNotSent) {
		return err
	}
	if errors.Is(err, io.EOF) && (!c.in.lenient || c.in.buf != nil && len(c.in.buf.Unread()) > 0) {
		err = io.ErrUnexpectedEOF // there was no close_notify
	}
	if timeout, ok := errors.AsType[net.Error](err); !ok || !timeout.Timeout() {
		if cause := c.Cause(); cause != nil {
			err = fmt.Errorf("%w: %w", cause, err)
		}
		c.in.err = err
	}
	return err
}

// source gives a Conn its buffer when there is something to read.
type source Conn

// GetBuffer implements [sock.BufferSource].
func (s *source) GetBuffer() []byte {
	s.in.buf = s.in.pool().Get()
	return s.in.buf.B
}

// PutBuffer implements [sock.BufferSource].
func (s *source) PutBuffer() {
	s.in.buf.Release()
	s.in.buf = nil
}

// SendRequest implements [sock.Requester].
func (s *source) SendRequest() bool { return s.in.request.SendRequest() }

// pool returns the buffer pool for the next read.
func (in *input) pool() *sock.BufferPool {
	switch {
	case !in.filled:
		return &readBuffers
	case in.huge:
		return &hugeReadBuffers
	default:
		return &largeReadBuffers
	}
}

// makeRoom makes room for the rest of a record, by compacting the buffer or, for bulk data, switching to a larger one.
func (in *input) makeRoom() {
	b, pool := in.buf, in.pool()
	if len(b.B) >= pool.Size {
		b.Compact(0)
		return
	}
	in.buf = pool.Get()
	in.buf.W = copy(in.buf.B, b.Unread())
	b.Release()
}

// refusal is the error for a record that ends the session, with the alert to send. It wraps ErrRecord.
type refusal struct {
	alert byte
	text  string
}

// Error implements error.
func (r *refusal) Error() string { return ErrRecord.Error() + ": " + r.text }

// Unwrap implements errors.Unwrap.
func (*refusal) Unwrap() error { return ErrRecord }

// decrypt decrypts the next record. If p has room for all the data, decrypt writes it
// there and returns its length. Otherwise, the data goes to c.in.plain.
func (c *Conn) decrypt(p []byte) int {
	n, err := c.in.next(p)
	if c.in.updateRequested {
		c.in.updateRequested = false
		c.out.updateRequested.Store(true)
	}
	if err == nil {
		return n
	}
	c.in.err = err
	if refused, ok := errors.AsType[*refusal](err); ok {
		c.out.sendLastAlert(c.t, alertFatal, refused.alert)
	}
	return 0
}

func (in *input) next(p []byte) (int, error) {
	b := in.buf
	header := b.Unread()[:headerSize]
	size := payloadSize(header)
	switch {
	case header[0] != typeData:
		return 0, &refusal{alertUnexpectedMessage, fmt.Sprintf("unencrypted record with content type %d", header[0])}
	case size > maxPayload:
		return 0, &refusal{alertRecordOverflow, fmt.Sprintf("record is too large (%d bytes, maximum %d)", size, maxPayload)}
	}
	payload := b.B[b.R+headerSize:][:size]
	decoder := in.ticketDecoder
	var encrypted []byte
	if decoder != nil {
		in.ticketDecoder = nil
		encrypted = bytes.Clone(b.Unread()[:headerSize+size])
	}
	b.R += headerSize + size
	to := payload[:0]
	direct := len(p) >= size-tagSize
	if direct {
		to = p[:0]
	}
	inner, err := in.keys.aead.Open(to, in.keys.nextNonce(), payload, header)
	if err != nil {
		return 0, &refusal{alertBadRecordMAC, "the record was modified in transit or belongs to another session"}
	}
	end := len(inner) - 1 // offset of the content type; zero padding may follow it
	for end >= 0 && inner[end] == 0 {
		end--
	}
	switch {
	case end < 0:
		return 0, &refusal{alertUnexpectedMessage, "missing content type"}
	case end > maxPlain:
		return 0, &refusal{alertRecordOverflow, fmt.Sprintf("content is too large (%d bytes, maximum %d)", end, maxPlain)}
	case inner[end] == typeData && end > 0 && len(in.message) == 0:
		in.empty = 0
		if direct {
			return end, nil
		}
		in.plain = inner[:end]
		return 0, nil
	case decoder != nil && inner[end] == typeHandshake && inner[0] == messageTicket:
		decoder.decode(encrypted)
	}
	return 0, in.handleControl(inner[end], inner[:end])
}

// handleControl handles a record without data.
func (in *input) handleControl(typ byte, content []byte) error {
	if typ == typeFrame && in.frames != nil && len(content) > 0 && len(in.message) == 0 {
		in.empty = 0
		return in.frames.HandleFrame(content)
	}
	in.empty++
	switch {
	case in.empty > maxEmpty:
		return &refusal{alertUnexpectedMessage, fmt.Sprintf("%d consecutive records without data", in.empty)}
	case len(in.message) > 0 && typ != typeHandshake:
		return &refusal{alertUnexpectedMessage, fmt.Sprintf("unexpected content type %d inside a handshake message", typ)}
	case typ == typeData:
		return nil
	case typ == typeHandshake && len(content) > 0:
		return in.handleMessages(content)
	case typ == typeAlert && len(content) == 2 && content[1] == alertCloseNotify:
		return io.EOF
	case typ == typeAlert && len(content) == 2 && content[1] == alertUserCanceled:
		return nil // close_notify follows
	case typ == typeAlert && len(content) == 2:
		return &net.OpError{Op: "remote error", Err: tls.AlertError(content[1])}
	default:
		return &refusal{alertUnexpectedMessage, fmt.Sprintf("unexpected %d-byte record with content type %d", len(content), typ)}
	}
}

// handleMessages handles post-handshake messages (RFC 8446 section 4.6).
func (in *input) handleMessages(content []byte) error {
	in.message = append(in.message, content...)
	for len(in.message) >= messageHeader {
		size := messageHeader + int(in.message[1])<<16 + int(in.message[2])<<8 + int(in.message[3])
		if size > maxMessage {
			return &refusal{alertUnexpectedMessage, fmt.Sprintf("handshake message is too large (%d bytes, maximum %d)", size, maxMessage)}
		}
		if len(in.message) < size {
			return nil
		}
		message := in.message[:size]
		in.message = in.message[size:]
		switch {
		case message[0] == messageTicket && in.isClient: // see ticketDecoder
		case message[0] == messageKeyUpdate && size == messageHeader+1 && message[messageHeader] <= 1 && len(in.message) == 0:
			if err := in.keys.update(); err != nil {
				return err
			}
			in.updateRequested = message[messageHeader] == 1
		default:
			return &refusal{alertUnexpectedMessage, fmt.Sprintf("unexpected handshake message of type %d (%d bytes)", message[0], size)}
		}
	}
	if len(in.message) == 0 {
		in.message = nil
	}
	return nil
}
