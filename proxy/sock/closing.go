package sock

// unresponsiveAfter is how many consecutive retransmission timeouts make a remote host count as unresponsive. On a local network, they
// take about three seconds.
const unresponsiveAfter = 4

// ClosingSocket is a TCP socket on this host that has stopped sending, but whose connection still exists.
type ClosingSocket struct {
	LocalPort uint16
	// Owned is set if a process still has the socket open, and may be reading from it.
	Owned bool
	// Delivering is set while it has data for a remote host that responds.
	Delivering bool
}

// Delivering reports whether the socket has data for a remote host that responds, however slowly its application reads.
func (c *Conn) Delivering() bool {
	state := c.AckState()

	return state.Queued && state.Responsive()
}

// Responsive reports whether the remote host is still worth waiting for.
func (s AckState) Responsive() bool { return s.Retransmits < unresponsiveAfter }
