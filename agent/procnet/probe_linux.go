package procnet

import (
	"net/netip"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/internal/netlink"
	"github.com/meshd/meshd/internal/sockdiag"
)

// probeBatch is how many responses are sure to fit in a socket's receive buffer.
const probeBatch = 32

// Probe queries the kernel for the sockets at specific addresses. For a few addresses this is much
// cheaper than Scan, which makes the kernel walk a table whose size grows with the host's memory. A
// Probe holds a socket open in the network namespace where it was first used. The zero value is ready
// to use. It is not safe for concurrent use.
type Probe struct {
	fd       int
	open     bool
	requests []byte
	answer   [sockdiag.ResponseSize]byte
}

// AllListen reports whether a TCP socket is listening on each address. A false result must be confirmed with
// Scan, because the kernel may reject the query, and omits sockets that are bound to a device.
func (p *Probe) AllListen(addresses []netip.AddrPort) bool {
	if !p.open {
		fd, err := netlink.Open(unix.NETLINK_SOCK_DIAG)
		if err != nil {
			return false
		}
		p.fd, p.open = fd, true
	}
	for batch := range slices.Chunk(addresses, probeBatch) {
		if !p.ask(batch) {
			p.Close() // discards the unread responses
			return false
		}
	}
	return true
}

// ask looks up a batch of addresses. It never blocks, because the kernel responds while it processes the write.
func (p *Probe) ask(addresses []netip.AddrPort) bool {
	p.requests = p.requests[:0]
	for _, a := range addresses {
		p.requests = sockdiag.AppendLookup(p.requests, a, netip.AddrPort{})
	}
	if _, err := unix.Write(p.fd, p.requests); err != nil {
		return false
	}
	for range addresses {
		n, err := unix.Read(p.fd, p.answer[:])
		if err != nil {
			return false
		}

		if socket, ok := sockdiag.ParseLookup(p.answer[:n]); !ok || socket.State != sockdiag.Listening {
			return false
		}
	}
	return true
}

// Close frees the socket. The Probe may be used again.
func (p *Probe) Close() {
	if p.open {
		_, p.open = unix.Close(p.fd), false
	}
}
