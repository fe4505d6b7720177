package sock

import (
	"time"
	"unsafe"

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

func pollState(fd uintptr) State {
	polled := unix.PollFd{Fd: int32(fd), Events: unix.POLLOUT} //nolint:gosec // a descriptor is small

	var noWait unix.Timespec

	// After an ordinary system call, a scan may have to queue behind every busy connection.
	//nolint:gosec // both values outlive the call
	_, _, errno := unix.RawSyscall6(unix.SYS_PPOLL, uintptr(unsafe.Pointer(&polled)), 1, uintptr(unsafe.Pointer(&noWait)), 0, 0, 0)
	if errno != 0 {
		return State{}
	}

	return State{HungUp: polled.Revents&unix.POLLHUP != 0, Full: polled.Revents == 0}
}
