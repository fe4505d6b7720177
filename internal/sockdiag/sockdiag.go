// Package sockdiag lists, looks up and resets the sockets of the calling thread's network namespace, through Linux's sock_diag(7).
package sockdiag

import "net/netip"

// States is a set of socket states.
type States uint32

// The states, from include/net/tcp_states.h. An unconnected UDP socket is Closed.
const (
	Established States = 1 << 1
	FinWait1    States = 1 << 4
	FinWait2    States = 1 << 5
	TimeWait    States = 1 << 6
	Closed      States = 1 << 7
	LastAck     States = 1 << 9
	Listening   States = 1 << 10
	Closing     States = 1 << 11
)

// idSize is the size of struct inet_diag_sockid.
const idSize = 48

// Socket is the kernel's description of one socket.
type Socket struct {
	// Local and Remote are IPv4-mapped if an IPv6 socket carries IPv4.
	Local, Remote netip.AddrPort
	State         States
	// Inode and User are 0 once every process has closed the socket.
	Inode, User uint32
	// Cgroup is the ID of the v2 cgroup, or 0 if the kernel doesn't report it.
	Cgroup uint64
	// Mark is the firewall mark. It is 0 unless the caller has CAP_NET_ADMIN.
	Mark uint32
	// Unacknowledged is the size of a connection's send queue. A FIN counts as one byte.
	Unacknowledged uint32
	// Retransmits counts the timeouts of the oldest unacknowledged segment.
	Retransmits uint8

	family byte
	id     [idSize]byte
}
