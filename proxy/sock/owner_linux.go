package sock

import (
	"errors"
	"fmt"
	"net"
	"net/netip"

	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/internal/sockdiag"
)

// Peer returns the owner of the other end of a local connection. SO_PEERCRED works only for Unix sockets, so
// for TCP it queries the kernel for that one socket, which takes a few microseconds.
func (c *Conn) Peer() (peer Peer, err error) {
	remote, tcp := c.RemoteAddr().(*net.TCPAddr)
	local, _ := c.LocalAddr().(*net.TCPAddr)
	if tcp && local != nil {
		return ownerOf(remote.AddrPort(), local.AddrPort())
	}
	failed := c.raw.Control(func(fd uintptr) {
		var cred *unix.Ucred
		if cred, err = unix.GetsockoptUcred(int(fd), unix.SOL_SOCKET, unix.SO_PEERCRED); err == nil {
			peer = Peer{User: cred.Uid, PID: int(cred.Pid)}
		}
	})
	if err = errors.Join(failed, err); err != nil {
		return Peer{}, fmt.Errorf("get the peer credentials of a Unix socket: %w", err)
	}
	return peer, nil
}

// PeerOpen reports whether a process still has the other end of a TCP connection open. That isn't known if it is on
// another host or in another network namespace.
func (c *Conn) PeerOpen() (known, open bool) {
	remote, _ := c.RemoteAddr().(*net.TCPAddr)
	local, _ := c.LocalAddr().(*net.TCPAddr)
	from, to := remote.AddrPort(), local.AddrPort()

	// Capture replaces both addresses, but keeps the client's port. Routing to what it dialed yields its own address again.
	if dialed, err := c.OriginalDestination(); err == nil && dialed.Port() != to.Port() {
		if routed, err := net.DialUDP("udp", nil, net.UDPAddrFromAddrPort(dialed)); err == nil {
			source, _ := routed.LocalAddr().(*net.UDPAddr)
			from, to = netip.AddrPortFrom(source.AddrPort().Addr(), from.Port()), dialed
			_ = routed.Close() // it has sent nothing
		}
	}

	socket, err := sockdiag.Lookup(from, to)
	known = err == nil && socket.State != sockdiag.Listening

	return known, known && socket.Inode != 0
}

// ownerOf returns the owner of the socket whose local address is from and whose remote address is to.
func ownerOf(from, to netip.AddrPort) (Peer, error) {
	socket, err := sockdiag.Lookup(from, to)
	if err != nil && !errors.Is(err, unix.ENOENT) {
		return Peer{}, fmt.Errorf("look up the connection's owner: %w", err)
	}

	// The remnant of a closed connection has no inode, and reports user 0, like root. If there is
	// no remnant, the kernel returns the socket that listens on that port.
	if socket.Inode == 0 || socket.State == sockdiag.Listening {
		return Peer{}, ErrNoOwner
	}

	return Peer{User: socket.User, Inode: socket.Inode, Cgroup: socket.Cgroup}, nil
}
