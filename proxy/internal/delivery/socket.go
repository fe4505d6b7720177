package delivery

import (
	"net"
	"time"

	"github.com/meshd/meshd/proxy/detect"
	"github.com/meshd/meshd/proxy/sock"
)

// peekSize is how much of a client's data is inspected.
const peekSize = 1024

// Socket is the proxy's end of a client's connection.
type Socket interface{ State() State }

// State is what a socket shows about its client, without consuming any data.
type State struct {
	// Closed is set if the client has closed, half-closed or reset the connection, or the proxy has closed it.
	Closed bool
	// Reset is set if the client has reset the connection, and Reading if it is known to have only half-closed it.
	Reset, Reading bool
	// Unread is set if the client has left data, and HTTP if that is a request.
	Unread, HTTP bool

	// Timed is set if the kernel reports the time since the client's last data, and from then until its last packet.
	Timed               bool
	SinceData, Lingered time.Duration
}

// Abandoned reports whether the client has left data, waited for a response, and then closed.
func (s State) Abandoned() bool {
	return s.Closed && s.Unread && !s.Reading && s.Lingered >= CloseWindow
}

// Conn implements Socket for an accepted connection. A keepalive probe hides when the client closed, so it must be
// inspected before the first one.
type Conn struct{ net.Conn }

// State implements Socket.
func (c Conn) State() State {
	state, large := State{Closed: true}, false

	sock.Control(c.Conn, func(fd uintptr) {
		var start [peekSize]byte

		state.Closed = sock.ClosedByPeer(fd) // first, so that no data can follow
		n, _ := sock.Look(fd, start[:])

		state.Unread, state.HTTP = classify(start[:max(n, 0)])
		large = n == len(start)
	})

	socket, ok := sock.Bare(c.Conn).(*sock.Conn)
	if !ok {
		return state
	}

	if times := socket.AckState(); times.Segments > 0 {
		state.Timed, state.SinceData, state.Lingered = true, times.SinceData, times.SinceData-times.SinceAck
	}

	switch {
	case !state.Unread:
	case socket.LocalAddr().Network() != "tcp":
		state.Reading = state.Closed && !sock.Poll(socket).HungUp
	case sock.Poll(socket).HungUp:
		state.Closed, state.Reset = true, true
	case state.Closed: // a FIN can be a close or a half-close
		_, state.Reading = socket.PeerOpen()
	case large: // a FIN may be waiting behind data that doesn't fit into this socket
		if known, open := socket.PeerOpen(); known && !open {
			state.Closed, state.Timed = true, false
		}
	}

	return state
}

// classify returns State.Unread and State.HTTP for the start of a client's data. A ClientHello is of no use by itself.
func classify(start []byte) (unread, http bool) {
	protocol := detect.Of(start)

	return len(start) > 0 && protocol != detect.TLS && !isCloseNotify(start), protocol.HTTP()
}

// isCloseNotify reports whether data is a TLS record that has room for no more than an alert.
func isCloseNotify(data []byte) bool {
	const alert, encrypted, version, maxLength = 21, 23, 3, 31

	return len(data) > 1 && len(data) <= maxLength && (data[0] == alert || data[0] == encrypted) && data[1] == version
}
