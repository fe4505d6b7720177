package sock

import "golang.org/x/sys/unix"

// QuickAck immediately acknowledges the data read so far, and for a while any new data, instead of delaying the ACK for up to 40
// ms. A sender that uses Nagle's algorithm (RFC 896) waits for that ACK before sending the rest of its data.
func (c *Conn) QuickAck() { c.setTCPOption(unix.TCP_QUICKACK, 1) }

// Unacknowledged reports whether the remote side has yet to acknowledge data that was sent.
func (c *Conn) Unacknowledged() bool { return c.tcpInfo().Unacked > 0 }

// Unsent reports whether written data is still waiting to be sent. If such a socket is closed and then receives anything, the kernel
// resets the connection and discards that data.
func (c *Conn) Unsent() bool { return c.tcpInfo().Notsent_bytes > 0 }

// tcpInfo returns the kernel's statistics, or the zero value for a closed or non-TCP socket.
func (c *Conn) tcpInfo() (info unix.TCPInfo) {
	_ = c.raw.Control(func(fd uintptr) { getOption(fd, unix.IPPROTO_TCP, unix.TCP_INFO, &info) })
	return info
}
