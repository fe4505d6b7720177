package sock

import (
	"errors"
	"net"
	"os"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// tcpSocket is a TCP socket that is registered with the runtime's poller. It replaces net.TCPConn, which can only be created with
// system calls that notify the scheduler, and returns the same errors. Reads and writes go through a Conn.
type tcpSocket struct {
	*os.File
	raw    syscall.RawConn
	closed atomic.Bool

	local, remote       net.TCPAddr
	rawLocal, rawRemote rawAddress // the memory of their IP addresses
}

// newSocket takes ownership of a nonblocking descriptor.
func newSocket(fd int) (*tcpSocket, error) {
	reserveDescriptors(fd)

	s := &tcpSocket{File: os.NewFile(uintptr(fd), "socket")}
	s.raw, _ = s.File.SyscallConn() // it fails only for a nil file

	// NewFile doesn't report whether the poller has accepted the descriptor.
	if err := s.File.SetDeadline(time.Time{}); err != nil {
		_ = s.Close()
		return nil, os.NewSyscallError("epoll_ctl", unix.ENOMEM)
	}

	return s, nil
}

// loadAddresses sets the local and remote address. rawRemote must have been fetched.
func (s *tcpSocket) loadAddresses(fd uintptr) {
	_, _ = s.rawLocal.fetch(unix.SYS_GETSOCKNAME, fd, 0) // it can't fail for an open socket
	s.local, s.remote = s.rawLocal.tcpAddr(), s.rawRemote.tcpAddr()
}

// LocalAddr implements net.Conn.
func (s *tcpSocket) LocalAddr() net.Addr { return &s.local }

// RemoteAddr implements net.Conn.
func (s *tcpSocket) RemoteAddr() net.Addr { return &s.remote }

// Close implements net.Conn.
func (s *tcpSocket) Close() error {
	if s.closed.Swap(true) {
		return s.failure("close", net.ErrClosed)
	}

	return s.File.Close()
}

// CloseWrite implements Stream.
func (s *tcpSocket) CloseWrite() error {
	return s.control("close", func(fd uintptr) error {
		if _, _, errno := unix.RawSyscall(unix.SYS_SHUTDOWN, fd, unix.SHUT_WR, 0); errno != 0 {
			return os.NewSyscallError("shutdown", errno)
		}

		return nil
	})
}

// SetLinger is like net.TCPConn.SetLinger.
func (s *tcpSocket) SetLinger(sec int) error {
	var linger unix.Linger
	if sec >= 0 {
		linger = unix.Linger{Onoff: 1, Linger: int32(sec)} //nolint:gosec // a few seconds at most
	}

	return s.control("set", func(fd uintptr) error {
		return os.NewSyscallError("setsockopt", unix.SetsockoptLinger(int(fd), unix.SOL_SOCKET, unix.SO_LINGER, &linger))
	})
}

// SetKeepAliveConfig is like net.TCPConn.SetKeepAliveConfig, but all fields must be set.
func (s *tcpSocket) SetKeepAliveConfig(config net.KeepAliveConfig) error {
	return s.control("set", func(fd uintptr) error { return errors.Join(setProbeTimes(fd, config), startProbes(fd)) })
}

// SetDeadline implements net.Conn.
func (s *tcpSocket) SetDeadline(t time.Time) error { return s.failure("set", s.File.SetDeadline(t)) }

// SetReadDeadline implements net.Conn.
func (s *tcpSocket) SetReadDeadline(t time.Time) error {
	return s.failure("set", s.File.SetReadDeadline(t))
}

// SetWriteDeadline implements net.Conn.
func (s *tcpSocket) SetWriteDeadline(t time.Time) error {
	return s.failure("set", s.File.SetWriteDeadline(t))
}

// SyscallConn implements syscall.Conn.
func (s *tcpSocket) SyscallConn() (syscall.RawConn, error) { return (*socketCalls)(s), nil }

func (s *tcpSocket) unwrapped() syscall.RawConn { return s.raw }

func (s *tcpSocket) control(op string, f func(fd uintptr) error) (err error) {
	if closed := s.raw.Control(func(fd uintptr) { err = f(fd) }); closed != nil {
		err = closed
	}

	return s.failure(op, err)
}

// failure wraps an error, which may be nil, as package net would.
func (s *tcpSocket) failure(op string, err error) error {
	if err == nil {
		return nil
	}

	if s.closed.Load() { // package os has its own error for that, which it doesn't export
		err = net.ErrClosed
	}

	return &net.OpError{Op: op, Net: "tcp", Source: &s.local, Addr: &s.remote, Err: err}
}

// socketCalls is a tcpSocket in its role as a syscall.RawConn.
type socketCalls tcpSocket

// Control implements syscall.RawConn.
func (s *socketCalls) Control(f func(fd uintptr)) error {
	return (*tcpSocket)(s).failure("raw-control", s.raw.Control(f))
}

// Read implements syscall.RawConn.
func (s *socketCalls) Read(f func(fd uintptr) bool) error {
	return (*tcpSocket)(s).failure("raw-read", s.raw.Read(f))
}

// Write implements syscall.RawConn.
func (s *socketCalls) Write(f func(fd uintptr) bool) error {
	return (*tcpSocket)(s).failure("raw-write", s.raw.Write(f))
}

// setInheritedOptions sets the options that every connection needs, and that a listener passes on to those it accepts.
func setInheritedOptions(fd uintptr, keepAlive net.KeepAliveConfig) error {
	return errors.Join(setOption(fd, unix.IPPROTO_TCP, unix.TCP_NODELAY, 1), setProbeTimes(fd, keepAlive))
}

func setProbeTimes(fd uintptr, config net.KeepAliveConfig) error {
	seconds := func(d time.Duration) int { return int((d + time.Second - 1) / time.Second) }

	return errors.Join(
		setOption(fd, unix.IPPROTO_TCP, unix.TCP_KEEPIDLE, seconds(config.Idle)),
		setOption(fd, unix.IPPROTO_TCP, unix.TCP_KEEPINTVL, seconds(config.Interval)),
		setOption(fd, unix.IPPROTO_TCP, unix.TCP_KEEPCNT, config.Count),
	)
}

// startProbes enables keepalive probes. If they were off, the idle time counts from now.
func startProbes(fd uintptr) error { return setOption(fd, unix.SOL_SOCKET, unix.SO_KEEPALIVE, 1) }
