package synhold

import (
	"errors"
	"fmt"
	"net/netip"
	"os"
	"syscall"

	"golang.org/x/sys/unix"
)

// socketBuffer is the size of the log's and the channel's buffers. It holds a burst of several thousand connections.
const socketBuffer = 8 << 20

// SetHolding makes a listener ignore or accept the SYNs that have HeldTTL. It needs no privileges, and affects every process that shares
// the socket. It does nothing for other kinds of sockets.
func SetHolding(listener syscall.Conn, hold bool) {
	lowest := 0
	if hold {
		lowest = HeldTTL + 1
	}

	raw, err := listener.SyscallConn()
	if err != nil {
		return
	}

	// This fails only if the socket is closed, or for the option of the other address family.
	_ = raw.Control(func(fd uintptr) {
		_ = unix.SetsockoptInt(descriptor(fd), unix.IPPROTO_IP, unix.IP_MINTTL, lowest)
		_ = unix.SetsockoptInt(descriptor(fd), unix.IPPROTO_IPV6, unix.IPV6_MINHOPCOUNT, lowest)
	})
}

// Probe returns why this process can't be a Responder, or nil.
func Probe() error {
	raw, err := openRawSockets([]netip.Addr{netip.IPv4Unspecified()})
	raw.close()

	return err
}

// rawSockets send packets, and never receive any. They are keyed by address family.
type rawSockets map[int]int

func familyOf(address netip.Addr) int {
	if address.Is4() {
		return unix.AF_INET
	}

	return unix.AF_INET6
}

func openRawSockets(addresses []netip.Addr) (rawSockets, error) {
	sockets := rawSockets{}

	for _, address := range addresses {
		fd, err := unix.Socket(familyOf(address), unix.SOCK_RAW|unix.SOCK_CLOEXEC, unix.IPPROTO_RAW)
		if errors.Is(err, unix.EPERM) {
			sockets.close()
			return nil, ErrNoCapability
		}

		if err == nil {
			sockets[familyOf(address)] = fd
			err = unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_MARK, Mark)
		}

		if err != nil {
			sockets.close()
			return nil, fmt.Errorf("open a raw socket: %w", err)
		}
	}

	return sockets, nil
}

func (r rawSockets) send(s segment) error {
	to := s.to.Addr()

	var address unix.Sockaddr = &unix.SockaddrInet6{Addr: to.As16()}
	if to.Is4() {
		address = &unix.SockaddrInet4{Addr: to.As4()}
	}

	// After any other error, the packet is just lost, and the client retransmits.
	err := unix.Sendto(r[familyOf(to)], s.packet(), unix.MSG_DONTWAIT, address)
	if errors.Is(err, unix.EPERM) && s.flags == flagSYN {
		return ErrBlocked
	}

	return nil
}

func (r rawSockets) close() {
	for _, fd := range r {
		_ = unix.Close(fd)
	}
}

func openChannel() (ours, theirs *os.File, err error) {
	pair, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_SEQPACKET|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, 0)
	if err != nil {
		return nil, nil, fmt.Errorf("create a socket pair: %w", err)
	}

	enlarge(pair[1], unix.SO_SNDBUFFORCE, unix.SO_SNDBUF)

	return fileOf(pair[0]), fileOf(pair[1]), nil
}

// enlarge sets the size of a socket's buffer. In a user namespace, only the option that obeys the system's limit is allowed.
func enlarge(fd, forced, limited int) {
	if unix.SetsockoptInt(fd, unix.SOL_SOCKET, forced, socketBuffer) != nil {
		_ = unix.SetsockoptInt(fd, unix.SOL_SOCKET, limited, socketBuffer)
	}
}

// trySend sends a message unless that would block, and reports whether it did.
func trySend(socket *os.File, message []byte) (sent bool) {
	raw, err := socket.SyscallConn()
	if err != nil {
		return false
	}

	_ = raw.Control(func(fd uintptr) { // it fails once the lease has ended
		sent = unix.Send(descriptor(fd), message, unix.MSG_DONTWAIT|unix.MSG_NOSIGNAL) == nil
	})

	return sent
}

func descriptor(fd uintptr) int { return int(fd) }

func fileOf(fd int) *os.File { return os.NewFile(uintptr(fd), "synhold") }
