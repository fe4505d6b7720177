package sock

import (
	"time"

	"golang.org/x/sys/unix"
)

// These options need Linux 6.15.
const (
	optionMinRTO      = 45 // TCP_RTO_MIN_US
	optionMaxAckDelay = 46 // TCP_DELACK_MAX_US
)

// AckState returns the kernel's view of the connection, or the zero value for a closed or non-TCP socket.
func (c *Conn) AckState() AckState {
	info := c.tcpInfo()

	return AckState{
		Queued:      info.Unacked > 0 || info.Notsent_bytes > 0,
		Ended:       info.State == unix.BPF_TCP_CLOSE_WAIT,
		Retransmits: int(info.Retransmits),
		Probes:      int(info.Probes),
		SinceAck:    time.Duration(info.Last_ack_recv) * time.Millisecond,
		SinceData:   time.Duration(info.Last_data_recv) * time.Millisecond,
		SinceSent:   time.Duration(info.Last_data_sent) * time.Millisecond,
		Segments:    info.Segs_in,
		RTT:         time.Duration(info.Rtt) * time.Microsecond,
	}
}

// SetUserTimeout sets TCP_USER_TIMEOUT, or restores the system's default if timeout is 0. Don't leave it set on a working connection:
// it also disconnects a responsive remote side whose window is full.
func (c *Conn) SetUserTimeout(timeout time.Duration) {
	c.setTCPOption(unix.TCP_USER_TIMEOUT, timeout.Milliseconds())
}

// SetMaxAckDelay limits how long this side delays acknowledgments, and reports whether the kernel accepted the limit.
func (c *Conn) SetMaxAckDelay(delay time.Duration) bool {
	return c.setTCPOption(optionMaxAckDelay, delay.Microseconds())
}

// SetMinRTO sets the minimum retransmission timeout, and reports whether the kernel accepted it. It doesn't make the kernel give up
// any sooner, because Linux converts tcp_retries2 to a duration with the standard minimum of 200 ms.
func (c *Conn) SetMinRTO(timeout time.Duration) bool {
	return c.setTCPOption(optionMinRTO, timeout.Microseconds())
}

func (c *Conn) setTCPOption(option int, value int64) (accepted bool) {
	_ = c.raw.Control(func(fd uintptr) { // it fails only for a closed connection
		accepted = setOption(fd, unix.IPPROTO_TCP, option, int(value)) == nil
	})

	return accepted
}
