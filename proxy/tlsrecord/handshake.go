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
	var s secrets
	config = s.capture(config)
	config.SessionTicketsDisabled = true
	records := &recordConn{Transport: t, keepsWritten: true, readsAfterReset: true}
	state, err := handshake(ctx, tls.Server(records, config))
	if err != nil {
		return nil, state, err
	}
	c, err := newConn(t, state, false, s.client, s.server)
	if err != nil {
		return nil, state, err
	}
	c.out.keys.skipOwn(records.takeWritten())
	return c, state, nil
}

// Client is the client-side counterpart of [Server]. It discards session tickets, unless the session cache is a [TicketReceiver].
func Client(ctx context.Context, t Transport, config *tls.Config) (*Conn, tls.ConnectionState, error) {
	var s secrets
	records := &recordConn{Transport: t}
	conn := tls.Client(records, s.capture(config))
	state, err := handshake(ctx, conn)
	if err != nil {
		return nil, state, err
	}
	c, err := newConn(t, state, true, s.server, s.client)
	if err != nil {
		return nil, state, err
	}
	if receiver, ok := config.ClientSessionCache.(TicketReceiver); ok && receiver.ExpectsTicket(&state) {
		c.in.ticketDecoder = &ticketDecoder{conn: conn, records: records}
	}
	return c, state, nil
}

func handshake(ctx context.Context, conn *tls.Conn) (tls.ConnectionState, error) {
	// The handshake grows the stack to several times what a connection needs later. A separate goroutine's stack is freed when it exits.
	done := make(chan error, 1)
	go func() {
		growStack()
		done <- conn.HandshakeContext(ctx)
	}()
	err := <-done
	return conn.ConnectionState(), err
}

// growStack gives a new goroutine the 32 KiB stack that ML-KEM needs. Otherwise, the stack doubles four times deep inside the handshake,
// and the runtime adjusts every frame each time.
//
//go:noinline
func growStack() {
	var frame [16 << 10]byte

	runtime.KeepAlive(&frame)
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
