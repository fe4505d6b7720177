package dial

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"sync"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/proxy/listen"
	"github.com/meshd/meshd/proxy/sock"
)

const (
	// seedTries bounds the attempts to make one socket. An attempt fails if another process
	// uses the seeds at that moment, as during a restart of the proxy.
	seedTries = 8
	// seedWait is how many milliseconds a handshake on loopback may take. Unless the kernel
	// is very busy, it is over when connect returns.
	seedWait = 50
)

// Network connects to addresses in another network namespace, without the privilege to
// enter it. A socket stays in the namespace that it was made in, and so do those that it
// accepts. So two idle sockets from there, the seeds, make any number of others: one
// connects to the other, and connect(2) with AF_UNSPEC turns all three into idle sockets
// again. See DESIGN.md.
//
// It is safe for concurrent use, also by several processes that have the same seeds.
type Network struct {
	mu    sync.Mutex
	seeds [2]*os.File
}

// NewNetwork takes ownership of two non-blocking, unbound TCP sockets. They must have the
// same address family as the addresses to dial.
func NewNetwork(a, b *os.File) *Network { return &Network{seeds: [2]*os.File{a, b}} }

// Close closes the seeds. Existing connections stay open.
func (n *Network) Close() {
	for _, seed := range n.seeds {
		_ = seed.Close()
	}
}

// TCP makes one attempt to connect to an address of the namespace.
func (n *Network) TCP(ctx context.Context, to netip.AddrPort, timeout time.Duration) (*sock.Conn, error) {
	deadline := time.Now().Add(timeout)

	fd, err := n.socket(ctx, loopbackOf(to.Addr()), deadline)
	if err != nil {
		// Not %w: it must not look like the application's refusal.
		return nil, dialError(to, errors.New("create a socket in the application's network namespace: "+err.Error()))
	}

	socket, r := sock.Unconnected(fd), route{to: to}

	if _, ok := avoidsLocalhost(ctx, to.Addr()); ok {
		addresses, err := namespaceAddresses(fd)
		if err != nil {
			socket.Close()
			return nil, dialError(to, err)
		}

		r.source = RemoteSource(to.Addr(), addresses)
	}

	conn, err := connectSocket(ctx, socket, r, 0, deadline)
	if errors.Is(err, unix.EADDRNOTAVAIL) {
		return nil, fmt.Errorf("%w: %w", ErrNoPorts, err)
	}

	return conn, err
}

// namespaceAddresses returns the first IPv4 addresses of a socket's network namespace. See netdevice(7), which has no such call for IPv6.
func namespaceAddresses(fd int) ([]netip.Addr, error) {
	var entries [32]unix.Ifreq

	list := struct {
		size  int32
		first *unix.Ifreq
	}{int32(unsafe.Sizeof(entries)), &entries[0]}

	_, _, errno := unix.Syscall(unix.SYS_IOCTL, uintptr(fd), unix.SIOCGIFCONF, uintptr(unsafe.Pointer(&list))) //nolint:gosec // x/sys has no such call
	if errno != 0 {
		return nil, os.NewSyscallError("ioctl", errno)
	}

	var addresses []netip.Addr

	for i := range int(list.size) / int(unsafe.Sizeof(entries[0])) {
		ip, _ := entries[i].Inet4Addr() // the list has no other family
		if address, ok := netip.AddrFromSlice(ip); ok {
			addresses = append(addresses, address)
		}
	}

	return addresses, nil
}

// socket returns an idle socket of the namespace.
func (n *Network) socket(ctx context.Context, loopback netip.Addr, deadline time.Time) (fd int, err error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	err = listen.Control(n.seeds[0], func(server int) error {
		return listen.Control(n.seeds[1], func(client int) (err error) {
			// The lock excludes other processes. It only avoids wasted attempts, so don't wait
			// indefinitely for a process that was stopped while holding it.
			lock := unix.Flock_t{Type: unix.F_WRLCK}
			for range seedWait {
				if !errors.Is(unix.FcntlFlock(uintptr(server), unix.F_SETLK, &lock), unix.EAGAIN) {
					break
				}
				_, _ = unix.Poll(nil, 1)
			}
			defer unix.FcntlFlock(uintptr(server), unix.F_SETLK, &unix.Flock_t{Type: unix.F_UNLCK}) //nolint:errcheck // likewise
			for range seedTries {
				if fd, err = spawnSocket(server, client, loopback); err == nil || ctx.Err() != nil || time.Now().After(deadline) {
					break
				}
			}
			return err
		})
	})
	return fd, err
}

// spawnSocket creates a third idle socket from two. It doesn't matter whose connection is
// accepted, because only the socket's namespace is kept.
func spawnSocket(server, client int, loopback netip.Addr) (int, error) {
	defer disconnect(server) //nolint:errcheck // the next attempt would fail
	defer disconnect(client) //nolint:errcheck // likewise
	if err := unix.Bind(server, sockaddr(netip.AddrPortFrom(loopback, 0))); err != nil && !errors.Is(err, unix.EINVAL) {
		return -1, os.NewSyscallError("bind", err) // EINVAL: a process ended between this and listen
	}
	if err := unix.Listen(server, seedTries); err != nil {
		return -1, os.NewSyscallError("listen", err)
	}
	at, err := unix.Getsockname(server)
	if err != nil {
		return -1, os.NewSyscallError("getsockname", err)
	}
	if err := unix.Connect(client, at); err != nil && !errors.Is(err, unix.EINPROGRESS) {
		return -1, os.NewSyscallError("connect", err)
	}
	_, _ = unix.Poll([]unix.PollFd{{Fd: int32(server), Events: unix.POLLIN}}, seedWait) //nolint:gosec // a descriptor
	fd, _, err := unix.Accept4(server, unix.SOCK_NONBLOCK|unix.SOCK_CLOEXEC)
	if err != nil {
		return -1, os.NewSyscallError("accept", err)
	}
	if err := disconnect(fd); err != nil {
		_ = unix.Close(fd)
		return -1, os.NewSyscallError("disconnect", err)
	}
	return fd, nil
}

// disconnect returns a listening or connected socket to the idle state.
func disconnect(fd int) error {
	nowhere := unix.RawSockaddr{Family: unix.AF_UNSPEC}
	_, _, errno := unix.Syscall(unix.SYS_CONNECT, uintptr(fd), uintptr(unsafe.Pointer(&nowhere)), unsafe.Sizeof(nowhere)) //nolint:gosec // x/sys has no such address
	if errno != 0 {
		return errno
	}
	_, err := unix.GetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_ERROR) // forgets the reset
	return err
}

// loopbackOf returns the loopback address of an address's family.
func loopbackOf(like netip.Addr) netip.Addr {
	if like.Unmap().Is4() {
		return netip.AddrFrom4([4]byte{127, 0, 0, 1})
	}
	return netip.IPv6Loopback()
}

func sockaddr(a netip.AddrPort) unix.Sockaddr {
	if ip := a.Addr().Unmap(); ip.Is4() {
		return &unix.SockaddrInet4{Addr: ip.As4(), Port: int(a.Port())}
	}
	return &unix.SockaddrInet6{Addr: a.Addr().As16(), Port: int(a.Port())}
}
