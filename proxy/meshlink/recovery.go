package meshlink

import (
	"encoding/binary"
	"net"
	"time"
)

// TCP waits at least 200 ms before it retransmits, because the receiver may delay its acknowledgment for that long. Proxies that
// promise each other a shorter delay recover from a lost packet sooner.
const (
	maxAckDelay = 8 * time.Millisecond
	minRTO      = 20 * time.Millisecond
)

// timerSocket is a TCP socket with adjustable timers, such as a sock.Conn. The methods report whether the kernel supports them.
type timerSocket interface {
	SetMaxAckDelay(delay time.Duration) bool
	SetMinRTO(timeout time.Duration) bool
}

// PromiseQuickAcks shortens this side's ACK delay if the kernel supports that, and lets the remote side know with the next write.
// Call it before the first write.
func (l *Link) PromiseQuickAcks() {
	socket, ok := l.NetConn().(timerSocket)
	if !ok || !socket.SetMaxAckDelay(maxAckDelay) {
		return
	}

	l.conn.QueueFrame(binary.BigEndian.AppendUint16([]byte{frameQuickAcks}, l.callerPort()))
}

// receiveQuickAcks handles the remote side's promise. If the two sides see different ports, a mesh gateway or another TCP proxy may
// be sending the acknowledgments, and it has promised nothing.
func (l *Link) receiveQuickAcks(payload []byte) {
	if len(payload) < 2 || binary.BigEndian.Uint16(payload) != l.callerPort() {
		return
	}

	if socket, ok := l.NetConn().(timerSocket); ok {
		socket.SetMinRTO(minRTO)
	}
}

// callerPort returns the caller's TCP port, as this side sees it.
func (l *Link) callerPort() uint16 {
	address := l.conn.RemoteAddr()
	if l.role == Caller {
		address = l.conn.LocalAddr()
	}

	tcp, _ := address.(*net.TCPAddr) // nil has port 0

	return tcp.AddrPort().Port()
}
