package sock

import (
	"net"
	"time"
)

// AckState describes what a TCP connection is waiting for. The zero value means nothing.
type AckState struct {
	// Queued is set while written data is unsent or unacknowledged.
	Queued bool
	// Ended is set once the remote side has closed or half-closed, while this side is still open.
	Ended bool
	// Retransmits counts consecutive retransmission timeouts.
	Retransmits int
	// Probes counts consecutive keepalive or zero-window probes without a response.
	Probes int
	// SinceAck and SinceData are the times since an acknowledgment and data last arrived.
	SinceAck, SinceData time.Duration
	// SinceSent is the time since data was last sent, or else since the connection was established.
	SinceSent time.Duration
	// Segments counts received packets, including the remote side's keepalive probes. It wraps around.
	Segments uint32
	// RTT is the smoothed round-trip time.
	RTT time.Duration
}

// SetKeepAlive configures the keepalive probes of a TCP socket. All fields must be set. It does nothing for other sockets.
func (c *Conn) SetKeepAlive(config net.KeepAliveConfig) {
	if tcp, ok := c.Stream.(interface {
		SetKeepAliveConfig(config net.KeepAliveConfig) error
	}); ok {
		_ = tcp.SetKeepAliveConfig(config) // it fails only for a closed connection
	}
}

// Suspect reports whether the owner of conn wants it to get no new work, because the remote side may be unreachable. An owner that
// tracks this gives its connections a Suspect method, which must not block.
func Suspect(conn net.Conn) bool {
	watched, ok := conn.(interface{ Suspect() bool })
	return ok && watched.Suspect()
}
