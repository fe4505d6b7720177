package sock

import (
	"crypto/tls"
	"net"
	"syscall"
)

// Duplex is either side of a TCP session: a socket, or a stream on top of one.
type Duplex interface {
	net.Conn
	ReadPooled(b BufferSource) (int, error)
	CloseWrite() error
}

// Reset closes a connection with RST and without a TLS close_notify, so that the remote side can't mistake it for a clean close.
func Reset(nc net.Conn) {
	nc = Bare(nc)
	if l, ok := nc.(interface{ SetLinger(sec int) error }); ok {
		_ = l.SetLinger(0) // it fails if the connection is closed
	}
	_ = nc.Close()
}

// Bare returns the connection below every layer of TLS.
func Bare(nc net.Conn) net.Conn {
	for {
		layer, ok := nc.(interface{ NetConn() net.Conn })
		if !ok {
			return nc
		}
		nc = layer.NetConn()
	}
}

// Control calls f with the descriptor of the socket under nc, unless there is none or it is closed.
func Control(nc net.Conn, f func(fd uintptr)) {
	socket, ok := Bare(nc).(syscall.Conn)
	if !ok {
		return
	}

	if raw, err := socket.SyscallConn(); err == nil {
		_ = raw.Control(f)
	}
}

// Undelivered reports whether the remote host has yet to receive something that was written to the socket under nc.
func Undelivered(nc net.Conn) bool {
	socket, ok := Bare(nc).(interface {
		Unsent() bool
		Unacknowledged() bool
	})

	return ok && (socket.Unsent() || socket.Unacknowledged())
}

// State is the result of Poll.
type State struct {
	HungUp   bool // it was reset, or both directions are closed; a half-close isn't enough
	Full     bool // a write would block
	Buffered int  // unread bytes in this process's memory
}

// Poll returns the state of a socket, or of a connection that reports its own. It returns the zero value for anything else.
func Poll(nc net.Conn) (state State) {
	if reporter, ok := nc.(interface{ State() State }); ok {
		return reporter.State()
	}

	Control(nc, func(fd uintptr) { state = pollState(fd) })

	return state
}

// TLSConn makes a crypto/tls connection a Duplex. It keeps its buffers while it waits.
type TLSConn struct{ *tls.Conn }

// ReadPooled implements Duplex.
func (s TLSConn) ReadPooled(l BufferSource) (int, error) {
	n, err := s.Read(l.GetBuffer())
	if n == 0 {
		l.PutBuffer()
	}
	return n, err
}
