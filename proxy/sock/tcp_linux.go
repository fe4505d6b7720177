package sock

import (
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// QuickAck acknowledges at once what was read, and for a while what comes next, instead of waiting up to 40 ms for data to send
// along. A peer that uses Nagle's algorithm (RFC 896) sends the rest of its data only after that.
func (c *Conn) QuickAck() {
	_ = c.raw.Control(setQuickAck) // the error is that of a closed connection
}

func setQuickAck(fd uintptr) {
	_ = syscall.SetsockoptInt(int(fd), syscall.IPPROTO_TCP, syscall.TCP_QUICKACK, 1) // other sockets have no such option
}

// Unanswered returns how long the peer has acknowledged nothing although there is something to acknowledge: retransmitted data, or
// probes of a closed window. It is 0 for a peer that is merely slow, which answers probes, and for sockets other than TCP.
//
// Keep-alive doesn't detect this, as it rests while data is in flight. TCP_USER_TIMEOUT would, but it also cuts a peer that answers
// and has no room.
func (c *Conn) Unanswered() time.Duration {
	var info *unix.TCPInfo
	var err error
	if failed := c.raw.Control(func(fd uintptr) {
		info, err = unix.GetsockoptTCPInfo(int(fd), unix.IPPROTO_TCP, unix.TCP_INFO)
	}); failed != nil || err != nil {
		return 0
	}
	if info.Unacked > 0 && info.Retransmits > 2 || info.Probes > 2 {
		return time.Duration(info.Last_ack_recv) * time.Millisecond
	}
	return 0
}
