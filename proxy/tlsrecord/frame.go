package tlsrecord

import (
	"errors"
	"fmt"
	"time"
)

// MaxFrame is the maximum size of a frame, which always occupies exactly one record.
const MaxFrame = maxPlain

const (
	// typeFrame is the content type of a frame. IANA hasn't assigned it, and it appears only inside encrypted records.
	typeFrame = 240
	// maxPollReads limits the system calls of one Poll, so that a flood of frames can't hold up its caller.
	maxPollReads = 4
	// maxPostPause is the longest interval at which PostFrame retries while the socket is full.
	maxPostPause = time.Second
)

// ErrBoundary is returned by a FrameHandler to stop reads at a frame. Reads return the data that preceded the frame, and then
// ErrBoundary until Resume is called.
var ErrBoundary = errors.New("reached a boundary in the TLS stream")

// A FrameHandler receives frames: control messages that are sent in records with their own content type. Because the record layer
// separates them from data, data needs no framing, and can't be mistaken for a frame.
type FrameHandler interface {
	// HandleFrame runs on the goroutine that is reading. It must not block, read, write or retain frame, which is never empty. Any
	// error other than ErrBoundary ends reading permanently.
	HandleFrame(frame []byte) error
}

// EnableFrames makes the connection accept frames, which are otherwise a fatal error. Call it before the first read, and only if
// both sides have agreed on frames in the handshake.
func (c *Conn) EnableFrames(h FrameHandler) { c.in.frames = h }

// Resume lets reads continue after ErrBoundary. Only the reading goroutine may call it.
func (c *Conn) Resume() {
	if errors.Is(c.in.err, ErrBoundary) {
		c.in.err = nil
	}
}

// Poll handles the frames that have already arrived, without blocking. It is for a connection that isn't being read, and the
// caller must ensure that no read is in progress. It stops at the first data or error, which the next read returns.
func (c *Conn) Poll() {
	in := &c.in
	defer in.releaseBuffer()
	for reads := 0; len(in.plain) == 0 && in.err == nil; {
		if in.hasRecord() {
			c.decrypt(nil)
			continue
		}
		if reads++; reads > maxPollReads {
			return
		}
		if in.buf == nil {
			in.buf = readBuffers.Get()
		} else {
			in.makeRoom()
		}
		n, err := c.t.ReadNow(in.buf.B[in.buf.W:])
		if in.buf.W += n; n == 0 {
			_ = c.readError(err) // saved for the next read
			return
		}
	}
}

// WriteFrame sends a frame. Like Write, it blocks, and honors the write deadline.
func (c *Conn) WriteFrame(frame []byte) error {
	if err := checkFrame(frame); err != nil {
		return err
	}
	o := &c.out
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.err == nil {
		o.updateKey(c.t)
	}
	if o.err == nil {
		o.send(c.t.Write, typeFrame, frame...)
	}
	return o.err
}

// PostFrame sends a frame from a goroutine other than the connection's writer, and blocks until it has been sent or the connection
// fails. It ignores the write deadline, which belongs to the writer and may have passed long ago. It also never makes the writer
// wait: whatever doesn't fit in the socket is sent ahead of the next write, or on a later attempt.
func (c *Conn) PostFrame(frame []byte) error {
	if err := checkFrame(frame); err != nil {
		return err
	}
	for pause := time.Millisecond; ; pause = min(2*pause, maxPostPause) {
		if sent, err := c.out.post(c.t, frame); sent || err != nil {
			return err
		}
		frame = nil
		<-time.After(pause)
	}
}

// TryPostFrame is like PostFrame, but makes only one attempt and never blocks. It drops the frame if a write is in progress.
func (c *Conn) TryPostFrame(frame []byte) {
	if checkFrame(frame) != nil || !c.out.mu.TryLock() {
		return
	}
	defer c.out.mu.Unlock()
	_, _ = c.out.postLocked(c.t, frame) // the next write returns any error
}

// QueueFrame sends a frame along with the next write, which saves a packet. It drops a frame with an invalid size.
func (c *Conn) QueueFrame(frame []byte) {
	o := &c.out
	o.mu.Lock()
	defer o.mu.Unlock()

	if checkFrame(frame) == nil && o.err == nil {
		o.unsent = append(o.unsent, o.record(typeFrame, frame)...)
	}
}

// post appends frame, unless it is nil, to the unsent records, and sends as much of them as fits.
func (o *output) post(t Transport, frame []byte) (sent bool, err error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.postLocked(t, frame)
}

func (o *output) postLocked(t Transport, frame []byte) (sent bool, err error) {
	if o.err != nil {
		return false, o.err
	}
	if frame != nil {
		o.unsent = append(o.unsent, o.record(typeFrame, frame)...)
	}
	var n int
	n, o.err = t.WriteNow(o.unsent)
	if o.unsent = o.unsent[n:]; len(o.unsent) == 0 {
		o.unsent = nil
	}
	return o.unsent == nil, o.err
}

func checkFrame(frame []byte) error {
	if len(frame) == 0 || len(frame) > MaxFrame {
		return fmt.Errorf("cannot send a frame of %d bytes: the size must be between 1 and %d", len(frame), MaxFrame)
	}
	return nil
}
