package tlsrecord

import (
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"sync/atomic"
	"time"
)

// ErrRecord means that a record is not allowed at this point in TLS 1.3, or failed to decrypt.
var ErrRecord = errors.New("bad TLS record")

// Conn is an established TLS 1.3 connection. It supports one concurrent reader and one concurrent writer; Close, CloseWrite and the
// deadline methods may be called from any goroutine. The connection remains usable after a read times out, but not after a write times
// out.
type Conn struct {
	t   Transport
	in  input
	out output

	cause atomic.Pointer[error] // see SetCause
}

// newConn takes over after a handshake that ended with state. ahead must be positioned just after the handshake's last record in each direction.
func newConn(ahead *readAheadConn, state *tls.ConnectionState, isClient bool, secrets secrets) (*Conn, error) {
	read, write := secrets.client, secrets.server
	if isClient {
		read, write = write, read
	}
	if state.Version != tls.VersionTLS13 || len(read) == 0 || len(write) == 0 {
		return nil, fmt.Errorf("%w: %s", ErrUnsupported, tls.VersionName(state.Version))
	}
	s, err := suiteOf(state.CipherSuite)
	if err != nil {
		return nil, err
	}
	c := &Conn{t: ahead.Transport}
	c.in.isClient, c.out.renewAfter = isClient, maxRecords
	if err := errors.Join(c.in.keys.set(s, read), c.out.keys.set(s, write)); err != nil {
		return nil, err
	}
	if len(ahead.unread) > 0 {
		c.in.buf = readBuffers.Get()
		c.in.buf.W = copy(c.in.buf.B, ahead.unread)
	}
	return c, nil
}

// NetConn returns the underlying connection, like tls.Conn.NetConn.
func (c *Conn) NetConn() net.Conn { return c.t }

// LocalAddr implements [net.Conn].
func (c *Conn) LocalAddr() net.Addr { return c.t.LocalAddr() }

// RemoteAddr implements [net.Conn].
func (c *Conn) RemoteAddr() net.Addr { return c.t.RemoteAddr() }

// SetDeadline implements [net.Conn].
func (c *Conn) SetDeadline(t time.Time) error { return c.t.SetDeadline(t) }

// SetReadDeadline implements [net.Conn].
func (c *Conn) SetReadDeadline(t time.Time) error { return c.t.SetReadDeadline(t) }

// SetWriteDeadline implements [net.Conn].
func (c *Conn) SetWriteDeadline(t time.Time) error { return c.t.SetWriteDeadline(t) }

// Close sends close_notify, if that is possible without waiting, and closes the connection.
func (c *Conn) Close() error {
	c.out.sendLastAlert(c.t, alertWarning, alertCloseNotify)
	return c.t.Close()
}

// NeedsCloseNotify reports whether a read returns io.EOF only after the remote side's close_notify.
func (c *Conn) NeedsCloseNotify() bool { return !c.in.lenient }

// CloseWrite sends close_notify. It leaves the other direction and the underlying connection open.
func (c *Conn) CloseWrite() error { return c.out.closeNotify(c.t) }

// Write writes all of p. It returns the number of bytes that were sent in complete records.
func (c *Conn) Write(p []byte) (int, error) {
	n, err := c.Writev(p, nil, nil)
	return int(n), err
}

// Writev writes p, q and r in order, in one record and one system call if they fit.
func (c *Conn) Writev(p, q, r []byte) (int64, error) {
	return c.out.write(c.t, [...][]byte{p, q, r})
}

// TryWritev writes p and q as one record without blocking. If accepted is false, it has done nothing. If only sent is false, the caller
// must follow up with a blocking write of further data, which first sends the rest of the record, or returns the error.
func (c *Conn) TryWritev(p, q []byte) (accepted, sent bool) {
	return c.out.tryWrite(c.t, [3][]byte{p, q})
}
