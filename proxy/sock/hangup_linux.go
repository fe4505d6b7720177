package sock

import (
	"time"

	"golang.org/x/sys/unix"
)

// LastSegmentAge returns the time since a TCP socket last received a segment other than a reset. After a close, that is the FIN.
func (c *Conn) LastSegmentAge() (age time.Duration, known bool) {
	info := c.tcpInfo()
	return time.Duration(info.Last_ack_recv) * time.Millisecond, info.State != 0
}

// closedAfterAlert reports whether the remote side has closed the connection, and the unread data is no longer than a TLS alert.
func (c *Conn) closedAfterAlert() (closed bool) {
	const maxAlertRecord = 31 // TLS 1.2 with AES-GCM

	state := c.tcpInfo().State
	if state != unix.BPF_TCP_CLOSE_WAIT && state != unix.BPF_TCP_CLOSE {
		return false
	}

	_ = c.raw.Control(func(fd uintptr) { // it fails only for a closed connection
		unread, err := unix.IoctlGetInt(int(fd), unix.SIOCINQ)
		closed = err == nil && unread <= maxAlertRecord
	})

	return closed
}

// ClosedByPeer reports whether the remote side has stopped sending. Look can't detect that while there is unread data.
func ClosedByPeer(fd uintptr) bool {
	pending, _ := pollNow(fd, unix.POLLRDHUP)
	return pending&(unix.POLLRDHUP|unix.POLLHUP|unix.POLLERR) != 0
}

func pollState(fd uintptr) State {
	pending, ok := pollNow(fd, unix.POLLOUT)

	return State{HungUp: pending&unix.POLLHUP != 0, Full: ok && pending == 0}
}
