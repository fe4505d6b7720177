package tlsrecord

import (
	"context"
	"crypto/tls"
	"encoding/binary"
	"errors"
	"net"
	"runtime"
	"syscall"

	"github.com/meshd/meshd/proxy/sock"
)

// ErrUnsupported is returned for a session that crypto/tls supports but this package doesn't: anything other than TLS 1.3.
var ErrUnsupported = errors.New("not a supported TLS 1.3 session")

// Transport is the connection under a Conn: a *sock.Conn, perhaps embedded in another type.
type Transport interface {
	net.Conn
	// These behave like the methods of sock.Conn.
	ReadPooled(b sock.BufferSource) (int, error)
	RoundTrip(r sock.Requester) (int, error)
	TryWrite(p []byte) (int, error)
	ReadNow(p []byte) (int, error)
	WriteNow(p []byte) (int, error)
}

// Server performs a server-side TLS handshake on t, blocking until it finishes or ctx is done. After an error, the caller
// must close t. The state from crypto/tls is returned even on error; the Conn retains none of it.
// Session tickets are disabled, unless GetConfigForClient enables them.
func Server(ctx context.Context, t Transport, config *tls.Config) (*Conn, tls.ConnectionState, error) {
	h := &handshake{ahead: readAheadConn{Transport: t, onlyHello: true}}
	h.records = recordConn{Transport: &h.ahead, keepsWritten: true, readsAfterReset: true}

	config = h.secrets.capture(config)
	config.SessionTicketsDisabled = true

	c, err := h.run(ctx, tls.Server(&h.records, config), false)
	if err == nil {
		c.out.keys.skipOwn(h.records.takeWritten())
	}

	return c, h.state, err
}

// Client is the client-side counterpart of [Server]. It discards session tickets, unless the session cache is a [TicketReceiver].
func Client(ctx context.Context, t Transport, config *tls.Config) (*Conn, tls.ConnectionState, error) {
	h := &handshake{ahead: readAheadConn{Transport: t}}
	h.records = recordConn{Transport: &h.ahead}

	conn := tls.Client(&h.records, h.secrets.capture(config))

	c, err := h.run(ctx, conn, true)
	if receiver, ok := config.ClientSessionCache.(TicketReceiver); ok && err == nil && receiver.ExpectsTicket(&h.state) {
		c.in.ticketDecoder = &ticketDecoder{conn: conn, records: &h.records}
	}

	return c, h.state, err
}

// handshake is the memory of one handshake. The resulting Conn must not refer to it for longer than its first record.
type handshake struct {
	secrets secrets
	records recordConn
	state   tls.ConnectionState
	ahead   readAheadConn
}

// run completes the handshake, and sets h.state. That takes a larger stack than a connection needs later, so it uses a separate
// goroutine, whose stack is freed when it exits.
func (h *handshake) run(ctx context.Context, conn *tls.Conn, isClient bool) (c *Conn, err error) {
	done := make(chan struct{})

	go func() {
		defer close(done)

		growStack(false)

		err = conn.HandshakeContext(ctx)
		h.state = conn.ConnectionState()

		if err == nil {
			c, err = newConn(&h.ahead, &h.state, isClient, h.secrets)
		}
	}()

	<-done

	return c, err
}

// growStack gives a new goroutine the 16 KiB stack that a resumed handshake needs, if it is called with false. Otherwise, the stack
// doubles several times deep inside the handshake, and the runtime adjusts every frame each time. It caches no larger stacks.
//
//go:noinline
func growStack(use bool) {
	if use { // clearing the frame would touch all of its pages
		var frame [8 << 10]byte

		runtime.KeepAlive(&frame)
	}
}

// readAheadConn reads the remote side's flight with one system call.
type readAheadConn struct {
	Transport
	// onlyHello stops reading ahead at the first write. A client's data then stays in the socket, where others can inspect it.
	onlyHello bool

	stopped bool
	unread  []byte
	buf     [2000]byte // for a ClientHello with a post-quantum key
}

// Read implements [net.Conn].
func (c *readAheadConn) Read(p []byte) (int, error) {
	if len(c.unread) == 0 {
		if c.stopped || len(p) >= len(c.buf) {
			return c.Transport.Read(p)
		}
		n, err := c.Transport.Read(c.buf[:])
		if n == 0 {
			return 0, err
		}
		c.unread = c.buf[:n]
	}
	n := copy(p, c.unread)
	c.unread = c.unread[n:]
	return n, nil
}

// Write implements [net.Conn].
func (c *readAheadConn) Write(p []byte) (int, error) {
	if c.onlyHello { // otherwise, crypto/tls may keep the connection, and then reads and writes concurrently
		c.stopped = true
	}

	return c.Transport.Write(p)
}

// recordConn never reads past the record that the handshake is reading. After the handshake,
// the connection's next byte is therefore the first one for this package.
type recordConn struct {
	Transport
	header [headerSize]byte
	got    int // header bytes read
	left   int // payload bytes remaining

	keepsWritten bool
	written      []byte // see skipOwn
	// readsAfterReset lets a server's handshake continue if a reset fails a write after its first flight, which is normally a ticket.
	// The client may have sent data before the reset, and counts that as delivered.
	readsAfterReset bool
}

// Write implements [net.Conn].
func (c *recordConn) Write(p []byte) (int, error) {
	optional := c.readsAfterReset && len(c.written) > 0
	if c.keepsWritten {
		c.written = append(c.written, p...)
	}
	n, err := c.Transport.Write(p)
	if optional && (errors.Is(err, syscall.ECONNRESET) || errors.Is(err, syscall.EPIPE)) {
		return len(p), nil // reads fail once they have returned that data
	}
	return n, err
}

// takeWritten returns what the handshake has written, and stops keeping it.
func (c *recordConn) takeWritten() []byte {
	written := c.written
	c.written, c.keepsWritten = nil, false
	return written
}

// Read implements [net.Conn].
func (c *recordConn) Read(p []byte) (int, error) {
	if c.left > 0 {
		n, err := c.Transport.Read(p[:min(len(p), c.left)])
		c.left -= n
		return n, err
	}
	n, err := c.Transport.Read(p[:min(len(p), headerSize-c.got)])
	c.got += copy(c.header[c.got:], p[:n])
	if c.got == headerSize {
		c.got, c.left = 0, int(binary.BigEndian.Uint16(c.header[3:]))
	}
	return n, err
}
