package sock

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"os"
	"time"

	"golang.org/x/sys/unix"
)

// Unconnected is the descriptor of an idle, nonblocking TCP socket. Call either Connect or Close, exactly once.
type Unconnected int

// NewUnconnected returns a socket that can connect to the given address.
func NewUnconnected(to netip.Addr) (Unconnected, error) {
	family := unix.AF_INET6
	if to.Unmap().Is4() {
		family = unix.AF_INET
	}

	fd, err := unix.Socket(family, unix.SOCK_STREAM|unix.SOCK_NONBLOCK|unix.SOCK_CLOEXEC, 0)

	return Unconnected(fd), os.NewSyscallError("socket", err)
}

// Close closes the socket.
func (u Unconnected) Close() { _ = unix.Close(int(u)) }

// SetOption sets an integer socket option.
func (u Unconnected) SetOption(level, option, value int) error {
	return setOption(uintptr(u), level, option, value)
}

// Bind sets the socket's source address.
func (u Unconnected) Bind(source netip.AddrPort) error {
	address := newRawAddress(source)
	if errno := address.pass(unix.SYS_BIND, uintptr(u)); errno != 0 {
		return os.NewSyscallError("bind", errno)
	}

	return nil
}

// Connect connects the socket, and enables TCP_NODELAY and keepalive probes. It waits until the deadline, or until ctx is done.
// After an error, the socket is closed.
func (u Unconnected) Connect(ctx context.Context, to netip.AddrPort, deadline time.Time, keepAlive net.KeepAliveConfig) (*Conn, error) {
	if ctx.Err() != nil {
		u.Close()
		return nil, contextError(ctx)
	}

	fd, address := uintptr(u), newRawAddress(to)
	if errno := address.pass(unix.SYS_CONNECT, fd); errno != 0 && errno != unix.EINPROGRESS && errno != unix.EINTR {
		u.Close()
		return nil, os.NewSyscallError("connect", errno)
	}

	s, err := newSocket(int(u))
	if err != nil {
		return nil, err
	}

	// A local handshake is usually complete by now. Under overload, waiting for a poll can outlast the deadline, and the process
	// would spend its time on abandoning connections that the application has accepted.
	if !s.connected(fd) {
		if err := s.awaitHandshake(ctx, deadline); err != nil {
			_ = s.Close()
			return nil, err
		}
	}

	s.loadAddresses(fd)

	// If nothing listens on a port in the ephemeral range, a socket can connect to itself.
	if s.rawLocal == s.rawRemote {
		Reset(s) // TIME_WAIT would keep the port from the application
		return nil, os.NewSyscallError("connect", unix.ECONNREFUSED)
	}

	_, _ = setInheritedOptions(fd, keepAlive), startProbes(fd) // they fail if the connection is gone already

	return New(s), nil
}

// connected reports whether the handshake has succeeded, and if so, fetches the remote address.
func (s *tcpSocket) connected(fd uintptr) bool {
	_, errno := s.rawRemote.fetch(unix.SYS_GETPEERNAME, fd, 0)

	return errno == 0
}

func (s *tcpSocket) awaitHandshake(ctx context.Context, deadline time.Time) error {
	if limit, ok := ctx.Deadline(); ok && limit.Before(deadline) {
		deadline = limit
	}

	_ = s.SetWriteDeadline(deadline) // this can't fail for an open socket
	stop := context.AfterFunc(ctx, func() { _ = s.SetWriteDeadline(time.Unix(1, 0)) })

	var failure uint32

	err := s.raw.Write(func(fd uintptr) bool {
		if s.connected(fd) {
			return true
		}

		getOption(fd, unix.SOL_SOCKET, unix.SO_ERROR, &failure)

		return failure != 0
	})

	switch {
	case !stop():
		return contextError(ctx)
	case err != nil: // nothing else can close the socket yet
		return connectTimeoutError{}
	case failure != 0:
		return os.NewSyscallError("connect", unix.Errno(failure))
	default:
		return s.SetWriteDeadline(time.Time{})
	}
}

func contextError(ctx context.Context) error {
	if errors.Is(ctx.Err(), context.DeadlineExceeded) {
		return connectTimeoutError{}
	}

	return ctx.Err()
}

// connectTimeoutError matches the errors of both the socket's and the context's deadline, because either can expire first.
type connectTimeoutError struct{}

func (connectTimeoutError) Error() string { return os.ErrDeadlineExceeded.Error() }

func (connectTimeoutError) Timeout() bool { return true }

func (connectTimeoutError) Unwrap() []error {
	return []error{os.ErrDeadlineExceeded, context.DeadlineExceeded}
}
