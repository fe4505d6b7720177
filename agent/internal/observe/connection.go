package observe

import "time"

const (
	// holdTime is how long a connection must stay open to count as used. It exceeds the second after which a server repeats
	// a SYN-ACK that the client has ignored.
	holdTime = 2 * time.Second
	// minRetransmitDelay separates a repeated SYN-ACK from one that was logged twice.
	minRetransmitDelay = 500 * time.Millisecond
	// maxGreeting is the most that a scanner is assumed to receive.
	maxGreeting = 4096
	// maxFastOpen bounds the data that a SYN can carry.
	maxFastOpen = 1 << 16
)

// connection is what the SYN, FIN and RST packets of a TCP connection reveal. Their sequence numbers show how much data it carried.
type connection struct {
	call call
	// counted is set once the history includes the connection.
	counted bool

	client, server sender
	accepted       time.Time // zero until the SYN-ACK
	halfOpen       bool      // the server had to repeat its SYN-ACK
	// greeted is set if the client had received data when it closed the connection.
	greeted bool
}

// sender is one end of a connection.
type sender struct {
	start    uint32 // the sequence number of its first byte
	sent     uint32 // a lower bound, in bytes
	finished bool
	reset    bool
}

// advance records that the end has used the sequence numbers before next. Its FIN takes up one of them.
func (s *sender) advance(next uint32) {
	if s.finished {
		next--
	}

	sent := next - s.start
	if sent < 1<<31 { // otherwise, next is behind start
		s.sent = max(s.sent, sent)
	}
}

// addClose records a FIN or a reset that this end has sent to peer.
func (s *sender) addClose(packet segment, peer *sender) {
	s.advance(packet.sequence + packet.length)
	if packet.has(flagACK) {
		peer.advance(packet.acknowledged)
	}

	s.finished = s.finished || packet.has(flagFIN)
	s.reset = s.reset || packet.has(flagRST)
}

func (s *sender) closed() bool { return s.finished || s.reset }

// addSYNACK reports whether a SYN-ACK is the first one for this connection.
func (c *connection) addSYNACK(s segment, at time.Time) bool {
	if s.acknowledged-c.client.start > maxFastOpen {
		return false
	}

	if !c.accepted.IsZero() {
		c.halfOpen = c.halfOpen || at.Sub(c.accepted) >= minRetransmitDelay
		return false
	}

	c.accepted = at
	c.server.start = s.sequence + 1

	return true
}

// addClose records a FIN or a reset.
func (c *connection) addClose(s segment, fromClient bool) {
	if !fromClient {
		c.server.addClose(s, &c.client)
		return
	}

	first := !c.client.closed()
	c.client.addClose(s, &c.server)

	if first && s.has(flagACK) && s.acknowledged != c.server.start {
		c.greeted = c.server.sent > 0
	}
}

// isUsed reports whether the packets so far prove that a connection is more than a probe. Scanners read greetings too.
func (c *connection) isUsed(scanning bool) bool {
	readEverything := c.greeted && !c.client.reset // a kernel resets a connection that is closed with unread data

	return c.client.sent > 0 || c.server.sent > maxGreeting || readEverything && !scanning
}

// mayBeUsed is like isUsed, but gives the client the benefit of the doubt. It is valid once holdTime has passed.
func (c *connection) mayBeUsed(scanning bool) bool {
	stayedOpen := !c.client.closed() && !c.server.closed() && !c.halfOpen
	readAfterShutdown := c.server.sent > 0 && !c.client.reset

	return c.isUsed(scanning) || stayedOpen || !scanning && (c.greeted || readAfterShutdown)
}
