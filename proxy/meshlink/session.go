package meshlink

import (
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/proxy/sock"
	"github.com/meshd/meshd/proxy/tlsrecord"
)

const (
	// flagReceipt, in an open frame, asks the destination to start its data with a receipt.
	flagReceipt = 0x01
	// flagClient, in an open frame, means that the flags are followed by the 16-byte address of an ingress gateway's client.
	flagClient = 0x02
	// flagDone, in the destination's end frame, takes the place of a separate done frame.
	flagDone = 0x01
)

// lingerTimeout is how much longer the caller's Release waits while the session's last data hasn't left the socket. If the link
// were closed, a renewal frame from the destination would make the kernel discard that data.
const lingerTimeout = 30 * time.Second

var errEnded = errors.New("write after the end of the session")

// sessionFrame is an open, end or done frame.
type sessionFrame struct {
	kind, flags byte
	client      netip.Addr
}

// parseSessionFrame parses a frame of at least two bytes.
func parseSessionFrame(frame []byte) sessionFrame {
	parsed := sessionFrame{kind: frame[0], flags: frame[1]}
	if parsed.kind == frameOpen {
		parsed.client, _ = ParseOpen(frame[1:])
	}

	return parsed
}

// AppendOpen appends the flags and fields of an open frame. Multiplexed links use the same format.
func AppendOpen(b []byte, client netip.Addr, receipt bool) []byte {
	var flags byte
	if receipt {
		flags = flagReceipt
	}

	if !client.IsValid() {
		return append(b, flags)
	}

	address := client.As16()

	return append(append(b, flags|flagClient), address[:]...)
}

// ParseOpen parses what AppendOpen appends. b must not be empty.
func ParseOpen(b []byte) (client netip.Addr, receipt bool) {
	flags, fields := b[0], b[1:]
	if flags&flagClient != 0 && len(fields) >= net.IPv6len {
		client = netip.AddrFrom16([net.IPv6len]byte(fields)).Unmap()
	}

	return client, flags&flagReceipt != 0
}

// Session is one TCP session on a link. It supports one concurrent reader and one concurrent writer.
//
// A Session can't affect the link's next session. The link is reused only after both directions have ended, and from then on the
// Session neither reads, writes, closes nor exposes the connection.
type Session struct {
	link    *Link
	receipt bool
	client  netip.Addr

	sentEnd, gotEnd atomic.Bool
	done            atomic.Bool // the destination has announced that it is ready for the next session

	mu       sync.Mutex // serializes Poll and Release, which both read
	released atomic.Bool
}

// Open starts a session on the caller's side of a link that is new, or whose last session was released successfully. It doesn't
// wait for the destination. If the link is broken, the session's first read fails.
// client is the address of an ingress gateway's client, or zero.
func (l *Link) Open(client netip.Addr, receipt bool) *Session {
	buffer := [2 + net.IPv6len]byte{frameOpen}
	if l.conn.WriteFrame(AppendOpen(buffer[:1], client, receipt)) != nil {
		l.Close()
	}

	return &Session{link: l, receipt: receipt}
}

// Accept is the destination's counterpart of Open. It waits for the next session until the deadline. After an error, close the link.
func (l *Link) Accept(deadline time.Time) (*Session, error) {
	flags, err := l.expect(frameOpen, deadline)
	if err != nil {
		return nil, err
	}
	return &Session{link: l, receipt: flags&flagReceipt != 0, client: l.boundary.client}, nil
}

// expect reads a frame of the given kind. Any data or other session frame ahead of it is a violation.
func (l *Link) expect(kind byte, deadline time.Time) (flags byte, err error) {
	if err := l.conn.SetReadDeadline(deadline); err != nil {
		return 0, err
	}
	switch n, err := l.conn.ReadPooled(oneByte{}); {
	case n > 0:
		return 0, fmt.Errorf("%w: received data outside of a session", ErrProtocol)
	case !errors.Is(err, tlsrecord.ErrBoundary):
		return 0, err
	case l.boundary.kind != kind:
		return 0, fmt.Errorf("%w: received a frame of kind %#x, expected %#x", ErrProtocol, l.boundary.kind, kind)
	}
	l.conn.Resume()
	return l.boundary.flags, l.conn.SetReadDeadline(time.Time{})
}

// oneByte is the sock.BufferSource for a read that must not find data.
type oneByte struct{}

// GetBuffer implements sock.BufferSource.
func (oneByte) GetBuffer() []byte { return make([]byte, 1) }

// PutBuffer implements sock.BufferSource.
func (oneByte) PutBuffer() {}

// WantsReceipt reports whether the caller expects the destination's data to start with a receipt.
func (s *Session) WantsReceipt() bool { return s.receipt }

// Client returns, on the destination's side, the unverified address that the caller passed to Open.
func (s *Session) Client() netip.Addr { return s.client }

// Read implements net.Conn. It returns io.EOF only if the remote side deliberately ended its direction.
func (s *Session) Read(p []byte) (int, error) {
	if s.gotEnd.Load() {
		return 0, io.EOF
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
		return 0, io.EOF
	}
	n, err := s.link.conn.ReadPooled(b)
	if err != nil {
		err = s.readError(err)
	}
	return n, err
}

// readError converts an end frame to io.EOF. A close_notify also ends the direction, and the link with it.
func (s *Session) readError(err error) error {
	l := s.link
	if errors.Is(err, tlsrecord.ErrBoundary) {
		done := l.boundary.flags&flagDone != 0
		if l.boundary.kind != frameEnd || done && (l.role == Destination || !s.sentEnd.Load()) {
			return fmt.Errorf("%w: unexpected frame of kind %#x during a session", ErrProtocol, l.boundary.kind)
		}
		l.conn.Resume()
		s.done.Store(done)
		err = io.EOF
	}
	if errors.Is(err, io.EOF) {
		s.gotEnd.Store(true) // last, because Poll may read from now on
	}
	return err
}

// NeedsCloseNotify returns true: as with tlsrecord.Conn, a reset never causes io.EOF.
func (*Session) NeedsCloseNotify() bool { return true }

// Write implements net.Conn.
func (s *Session) Write(p []byte) (int, error) {
	if s.sentEnd.Load() {
		return 0, errEnded
	}
	return s.link.conn.Write(p)
}

// CloseWrite ends this side's direction, and leaves the other one open.
func (s *Session) CloseWrite() error {
	if s.sentEnd.Swap(true) {
		return errEnded
	}
	frame := [...]byte{frameEnd, 0}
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

// Close closes the link as tlsrecord.Conn.Close does, unless both directions have ended. Call Release afterward in either case.
func (s *Session) Close() error {
	if s.complete() {
		return nil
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
		_, err := l.expect(frameDone, deadline)
		if socket, ok := l.NetConn().(interface{ Unsent() bool }); ok && errors.Is(err, os.ErrDeadlineExceeded) && socket.Unsent() {
			_, err = l.expect(frameDone, deadline.Add(lingerTimeout))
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
