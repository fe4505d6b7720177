package meshlink

import (
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/proxy/sock"
	"github.com/meshd/meshd/proxy/tlsrecord"
)

// flagDone, in the destination's end or reset frame, takes the place of a separate done frame.
const flagDone = 0x01

// lingerTimeout is how much longer the caller's Release waits while the session's last data hasn't left the socket. If the link
// were closed, a renewal frame from the destination would make the kernel discard that data.
const lingerTimeout = 30 * time.Second

var errEnded = errors.New("write after the end of the session")

// sessionFrame is an open, end, reset or done frame.
type sessionFrame struct {
	kind, flags byte
	open        Open
}

// parseSessionFrame parses a frame of at least two bytes.
func parseSessionFrame(frame []byte) sessionFrame {
	parsed := sessionFrame{kind: frame[0], flags: frame[1]}
	if parsed.kind == frameOpen || parsed.kind == frameReserve {
		parsed.kind, parsed.open = frameOpen, ParseOpen(frame[1:])
	}

	return parsed
}

// Session is one TCP session on a link. It supports one concurrent reader and one concurrent writer.
//
// A Session can't affect the link's next session. The link is reused only after both directions have ended, and from then on the
// Session neither reads, writes, closes nor exposes the connection.
type Session struct {
	link *Link
	open Open // zero on the caller's side

	sentEnd, gotEnd     atomic.Bool // the direction has ended, normally or with a reset
	sentReset, gotReset atomic.Bool
	aborted             atomic.Bool
	failed              atomic.Bool // the remote side has violated the protocol
	done                atomic.Bool // the destination has announced that it is ready for the next session

	mu       sync.Mutex // serializes Poll, AwaitReset and Release, which all read
	released atomic.Bool
}

// Open starts a session on the caller's side of a link that is new, or whose last session was released successfully. It doesn't
// wait for the destination. If the link is broken, the session's first read fails.
func (l *Link) Open(open Open) *Session {
	buffer := [1 + maxOpenSize]byte{frameOpen}
	if open.Ticket != 0 {
		buffer[0] = frameReserve
	}

	if l.conn.WriteFrame(open.Append(buffer[:1])) != nil {
		l.Close()
	}

	return &Session{link: l}
}

// Accept is the destination's counterpart of Open. It waits for the next session until the deadline. After an error, close the link.
func (l *Link) Accept(deadline time.Time) (*Session, error) {
	if err := l.expect(frameOpen, deadline); err != nil {
		return nil, err
	}

	return &Session{link: l, open: l.boundary.open}, nil
}

// expect reads a frame of the given kind. Data or any other session frame ahead of it is a violation, except for a
// reset that crossed the end of the last session.
func (l *Link) expect(kind byte, deadline time.Time) error {
	if err := l.conn.SetReadDeadline(deadline); err != nil {
		return err
	}

	err := l.awaitBoundary()
	if err == nil && l.skipLateReset() {
		err = l.awaitBoundary()
	}

	switch {
	case err != nil:
		return err
	case l.boundary.kind != kind:
		return fmt.Errorf("%w: received a frame of kind %#x, expected %#x", ErrProtocol, l.boundary.kind, kind)
	}
	l.resetMayFollow = false
	l.conn.Resume()
	return l.conn.SetReadDeadline(time.Time{})
}

// oneByte is the sock.BufferSource for a read that must not find data.
type oneByte struct{}

// GetBuffer implements sock.BufferSource.
func (oneByte) GetBuffer() []byte { return make([]byte, 1) }

// PutBuffer implements sock.BufferSource.
func (oneByte) PutBuffer() {}

// Opened returns, on the destination's side, what the caller passed to Link.Open.
func (s *Session) Opened() Open { return s.open }

// Read implements net.Conn. It returns io.EOF only if the remote side deliberately ended its direction.
func (s *Session) Read(p []byte) (int, error) {
	if s.gotEnd.Load() {
		return 0, s.endError()
	}
	n, err := s.link.conn.Read(p)
	if err != nil {
		err = s.readError(err)
	}
	return n, err
}

// ReadPooled is like Read, but gets its buffer from b once data is available.
func (s *Session) ReadPooled(b sock.BufferSource) (int, error) {
	if s.gotEnd.Load() {
		return 0, s.endError()
	}
	n, err := s.link.conn.ReadPooled(b)
	if err != nil {
		err = s.readError(err)
	}
	return n, err
}

// endError returns the result of reading after the remote side's direction has ended.
func (s *Session) endError() error {
	if s.gotReset.Load() {
		return ErrReset
	}

	return io.EOF
}

// readError converts an end frame to io.EOF, and a reset frame to ErrReset. A close_notify also ends the direction,
// and the link with it.
func (s *Session) readError(err error) error {
	if errors.Is(err, io.EOF) {
		s.gotEnd.Store(true)
	}

	if !errors.Is(err, tlsrecord.ErrBoundary) {
		return err
	}

	l := s.link
	kind, done := l.boundary.kind, l.boundary.flags&flagDone != 0
	doneOutOfTurn := done && (l.role == Destination || !s.sentEnd.Load())

	if kind != frameEnd && kind != frameReset || doneOutOfTurn || s.failed.Load() {
		s.failed.Store(true)
		return fmt.Errorf("%w: unexpected frame of kind %#x during a session", ErrProtocol, kind)
	}

	l.conn.Resume()
	l.resetMayFollow = kind == frameEnd && !done
	s.done.Store(done)
	s.gotReset.Store(kind == frameReset)
	s.gotEnd.Store(true) // last, because Poll may read from now on

	return s.endError()
}

// NeedsCloseNotify returns true: as with tlsrecord.Conn, a reset never causes io.EOF.
func (*Session) NeedsCloseNotify() bool { return true }

// Write implements net.Conn.
func (s *Session) Write(p []byte) (int, error) {
	if s.sentEnd.Load() {
		return 0, errEnded
	}
	if s.gotReset.Load() {
		return 0, ErrReset
	}
	return s.link.conn.Write(p)
}

// CloseWrite ends this side's direction, and leaves the other one open.
func (s *Session) CloseWrite() error {
	if s.aborted.Load() || s.sentEnd.Swap(true) {
		return errEnded
	}

	return s.writeLastFrame(frameEnd)
}

// writeLastFrame sends an end or reset frame, combined with the done frame if that is due.
func (s *Session) writeLastFrame(kind byte) error {
	frame := [...]byte{kind, 0}
	if s.link.role == Destination && s.gotEnd.Load() {
		frame[1] = flagDone
		s.done.Store(true)
	}
	err := s.link.conn.WriteFrame(frame[:])
	if err != nil {
		s.done.Store(false) // Release then fails
	}
	return err
}

func (s *Session) complete() bool { return s.sentEnd.Load() && s.gotEnd.Load() }

// Close closes the link as tlsrecord.Conn.Close does, unless both directions have ended. After Abort, it sends the
// reset frame instead. Call Release afterward in any case.
func (s *Session) Close() error {
	if s.complete() {
		return nil
	}
	if s.aborted.Load() {
		return s.sendReset()
	}
	return s.link.conn.Close()
}

// Poll handles renewal frames while the session is half-closed, when it is no longer read. Any goroutine may call it at any time.
func (s *Session) Poll() {
	if !s.gotEnd.Load() || !s.mu.TryLock() {
		return
	}
	defer s.mu.Unlock()
	if !s.released.Load() {
		s.link.Poll()
	}
}

// Release ends the session, and reports whether the link is ready for another one. If it isn't, Release closes the link. The
// caller's side waits for up to timeout until the destination has read everything, so that a slow application can't delay the next
// session. It waits longer if data is still unsent. Call Release once, when no other method except Poll is running.
func (s *Session) Release(timeout time.Duration) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.released.Store(true)
	l := s.link

	if s.aborted.Load() {
		ready := s.finishReset(timeout) && l.conn.Cause() == nil
		if !ready {
			sock.Reset(l.conn)
		}

		return ready
	}

	// Clearing the deadlines fails if the link was reset.
	ready := s.complete() && l.conn.SetDeadline(time.Time{}) == nil && (s.done.Load() || l.exchangeDone(timeout) == nil)
	if !ready {
		l.Close()
	}
	return ready
}

// exchangeDone sends or awaits the done frame.
func (l *Link) exchangeDone(timeout time.Duration) error {
	deadline := time.Now().Add(timeout)
	if l.role == Caller {
		err := l.expect(frameDone, deadline)
		if socket, ok := l.NetConn().(interface{ Unsent() bool }); ok && errors.Is(err, os.ErrDeadlineExceeded) && socket.Unsent() {
			err = l.expect(frameDone, deadline.Add(lingerTimeout))
		}
		return err
	}
	return errors.Join(l.conn.SetWriteDeadline(deadline), l.conn.WriteFrame([]byte{frameDone, 0}), l.conn.SetWriteDeadline(time.Time{}))
}

// NetConn returns the connection underneath TLS, so that the session can be reset. After Release, it returns a stand-in.
func (s *Session) NetConn() net.Conn {
	if s.released.Load() {
		return struct{ net.Conn }{s} // hides this method
	}
	return s.link.NetConn()
}

// LocalAddr implements net.Conn.
func (s *Session) LocalAddr() net.Addr { return s.link.conn.LocalAddr() }

// RemoteAddr implements net.Conn.
func (s *Session) RemoteAddr() net.Addr { return s.link.conn.RemoteAddr() }

// SetDeadline implements net.Conn.
func (s *Session) SetDeadline(t time.Time) error {
	return errors.Join(s.SetReadDeadline(t), s.SetWriteDeadline(t))
}

// SetReadDeadline implements net.Conn.
func (s *Session) SetReadDeadline(t time.Time) error {
	if s.released.Load() {
		return net.ErrClosed
	}
	return s.link.conn.SetReadDeadline(t)
}

// SetWriteDeadline implements net.Conn.
func (s *Session) SetWriteDeadline(t time.Time) error {
	if s.released.Load() {
		return net.ErrClosed
	}
	return s.link.conn.SetWriteDeadline(t)
}
