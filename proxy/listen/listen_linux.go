package listen

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/netip"
	"os"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/sock"
)

// Passable reports whether the agent opens the sockets, and processes can pass them to each other.
const Passable = true

// Open opens a listener's socket. It replaces a stale Unix socket file; anything else at that path is
// an error. The socket is created in the calling thread's network namespace.
func Open(ctx context.Context, l proxy.Listener) (*os.File, error) {
	if l.Kind == proxy.ListenSeed {
		return seed(l.Address)
	}
	if l.Kind.Datagrams() {
		return openDatagrams(ctx, l)
	}
	path, ok := l.UnixPath()
	if !ok {
		// Go defaults to Multipath TCP, whose sockets don't report their original destination. Multipath clients fall back to TCP.
		var plain net.ListenConfig
		plain.SetMultipathTCP(false)
		return open(ctx, plain, "tcp", l.Address)
	}
	mode, err := catalog.ParseSocketMode(l.SocketMode)
	if err != nil {
		return nil, fmt.Errorf("listen on %s: %w", path, err)
	}
	if err := removeDead(ctx, path); err != nil {
		return nil, fmt.Errorf("listen on %s: %w", path, err)
	}
	config := net.ListenConfig{Control: func(_, _ string, raw syscall.RawConn) error {
		// On Linux, bind creates the file with the socket's mode minus the umask, so there is
		// no window in which more users can connect than the mode allows.
		var chmod error
		err := raw.Control(func(fd uintptr) { chmod = unix.Fchmod(int(fd), uint32(mode)) })
		return errors.Join(err, chmod)
	}}
	file, err := open(ctx, config, "unix", path)
	if err != nil {
		return nil, err
	}
	if err := SetMode(l); err != nil {
		Remove(file)
		return nil, err
	}
	return file, nil
}

// Listener returns a net.Listener for a file from Open. The caller still owns the file. A TCP listener is a *sock.Listener.
func Listener(f *os.File, keepAlive net.KeepAliveConfig) (ln net.Listener, err error) {
	if _, at := boundTo(f); !at.IsValid() {
		return net.FileListener(f)
	}

	err = Control(f, func(fd int) error {
		tcp, err := sock.NewListener(fd, keepAlive)
		if err == nil {
			ln = tcp
		}

		return err
	})

	return ln, err
}

// seed returns an idle TCP socket in the same family as address.
func seed(address string) (*os.File, error) {
	family := unix.AF_INET
	if strings.HasPrefix(address, "[") {
		family = unix.AF_INET6
	}
	fd, err := unix.Socket(family, unix.SOCK_STREAM|unix.SOCK_NONBLOCK|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return nil, fmt.Errorf("create a socket for %s: %w", address, err)
	}
	return os.NewFile(uintptr(fd), "seed"), nil
}

func open(ctx context.Context, config net.ListenConfig, network, address string) (*os.File, error) {
	l, err := config.Listen(ctx, network, address)
	if err != nil {
		return nil, err
	}
	defer l.Close() //nolint:errcheck // the file is a duplicate
	if ul, ok := l.(*net.UnixListener); ok {
		ul.SetUnlinkOnClose(false)
	}
	fl, ok := l.(interface{ File() (*os.File, error) })
	if !ok {
		return nil, fmt.Errorf("listen on %s: the listener has no file descriptor", address)
	}
	file, err := fl.File()
	if err != nil {
		return nil, fmt.Errorf("listen on %s: %w", address, err)
	}
	return file, nil
}

// removeDead removes a unix socket that a process left behind.
func removeDead(ctx context.Context, path string) error {
	info, err := os.Lstat(path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil
	case err != nil:
		return err
	case info.Mode().Type() != fs.ModeSocket:
		return errors.New("the path exists and is not a socket: remove it or choose another path")
	}
	var d net.Dialer
	conn, err := d.DialContext(ctx, "unix", path)
	if err == nil {
		_ = conn.Close()
		return fmt.Errorf("another process is already listening there: %w", syscall.EADDRINUSE)
	}
	if !errors.Is(err, syscall.ECONNREFUSED) {
		return err
	}
	return os.Remove(path)
}

// boundTo returns the path or the address of a listening socket. Both are zero if f is anything else.
func boundTo(f *os.File) (path string, at netip.AddrPort) {
	_ = Control(f, func(fd int) error { // a closed file is bound to nothing
		if !receives(fd) {
			return nil
		}
		sa, err := unix.Getsockname(fd)
		switch sa := sa.(type) {
		case *unix.SockaddrUnix:
			if strings.HasPrefix(sa.Name, "/") {
				path = sa.Name
			}
		case *unix.SockaddrInet4:
			at = netip.AddrPortFrom(netip.AddrFrom4(sa.Addr), uint16(sa.Port)) //nolint:gosec // the kernel returns valid ports
		case *unix.SockaddrInet6:
			at = netip.AddrPortFrom(netip.AddrFrom16(sa.Addr).Unmap(), uint16(sa.Port)) //nolint:gosec // the kernel returns valid ports
		}
		return err
	})
	return path, at
}

// Cookie returns an ID that all duplicates of a socket share, and that is unique until the host restarts (SO_COOKIE, since Linux 4.12).
func Cookie(f *os.File) (cookie uint64, err error) {
	err = Control(f, func(fd int) (err error) {
		cookie, err = unix.GetsockoptUint64(fd, unix.SOL_SOCKET, unix.SO_COOKIE)
		if !errors.Is(err, unix.EINVAL) {
			return err
		}

		// QEMU's user-mode emulation can't read a 64-bit option. An inode number is reused only after four billion others.
		var stat unix.Stat_t
		err = unix.Fstat(fd, &stat)
		cookie = stat.Ino

		return err
	})
	if err != nil {
		return 0, fmt.Errorf("identify a socket: %w", err)
	}
	return cookie, nil
}

// Duplicate returns a second descriptor of a socket, which the caller owns.
func Duplicate(f *os.File) (*os.File, error) {
	var dup int
	err := Control(f, func(fd int) (err error) {
		dup, err = unix.FcntlInt(uintptr(fd), unix.F_DUPFD_CLOEXEC, 0)
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("duplicate a socket: %w", err)
	}
	return os.NewFile(uintptr(dup), f.Name()), nil
}
