package sock

import "time"

// PathStats returns the kernel's statistics, which are zero for a closed or non-TCP socket. It reports whether this platform has any.
func (c *Conn) PathStats() (PathStats, bool) {
	info := c.tcpInfo()

	// With a short RTO, a brief stall causes several retransmissions. They count only once the receiver has had a chance to report them
	// as unnecessary.
	lost := info.Total_retrans - info.Dsack_dups - uint32(info.Retransmits)

	return PathStats{MinRTT: time.Duration(info.Min_rtt) * time.Microsecond, Sent: info.Data_segs_out, Lost: lost}, true
}
