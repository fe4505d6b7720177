package sock

import (
	"net"
	"os"
	"syscall"

	"golang.org/x/sys/unix"
)

// Listener accepts TCP connections, each as a *Conn with TCP_NODELAY. Their keepalive probes wait for
// Conn.StartKeepAlive. Only one goroutine may call Accept at a time.
type Listener struct {
	socket    *tcpSocket
	keepAlive net.KeepAliveConfig
	// Connections inherit the listener's options if it supports them, which Multipath TCP may not. Until its queue has been empty,
	// they can be older than those options.
	hasOptions, wasEmpty bool
}

// NewListener returns a Listener for a duplicate of a listening TCP socket.
func NewListener(fd int, keepAlive net.KeepAliveConfig) (*Listener, error) {
	if err := unix.SetNonblock(fd, true); err != nil {
		return nil, os.NewSyscallError("fcntl", err)
	}

	hasOptions := setInheritedOptions(uintptr(fd), keepAlive) == nil

	dup, err := duplicate(uintptr(fd))
	if err != nil {
		return nil, err
	}

	s, err := newSocket(dup)
	if err != nil {
		return nil, err
	}

	s.loadAddresses(uintptr(dup))

	return &Listener{socket: s, keepAlive: keepAlive, hasOptions: hasOptions}, nil
}

// Accept implements net.Listener.
func (l *Listener) Accept() (net.Conn, error) {
	var (
		fd     int
		errno  syscall.Errno
		remote rawAddress
		waited bool
	)

	err := l.socket.raw.Read(func(listener uintptr) bool {
		// Even for an empty queue, accept creates and destroys a socket, which costs far more than a poll.
		errno = unix.EAGAIN
		if waited || mayHaveConnection(listener) {
			fd, errno = accept(listener, &remote)
		}

		if errno == unix.EAGAIN {
			waited, l.wasEmpty = true, true
		}

		return errno != unix.EAGAIN
	})

	switch {
	case err != nil:
		return nil, l.failure(err)
	case errno != 0:
		return nil, l.failure(os.NewSyscallError("accept4", errno))
	}

	if !l.hasOptions || !l.wasEmpty {
		_ = setInheritedOptions(uintptr(fd), l.keepAlive) // it fails if the connection is gone already
	}

	s, err := newSocket(fd)
	if err != nil {
		return nil, l.failure(err)
	}

	s.rawRemote = remote
	s.loadAddresses(uintptr(fd))

	return New(s), nil
}

// StartKeepAlive starts the keepalive probes of a connection from a Listener. The idle time counts from now. A connection must not be
// probed while it is queued, because the reply would hide when its client closed.
func (c *Conn) StartKeepAlive() {
	_ = c.raw.Control(func(fd uintptr) { _ = startProbes(fd) }) // both fail only if the connection is gone already
}

func mayHaveConnection(listener uintptr) bool {
	pending, ok := pollNow(listener, unix.POLLIN)

	return pending != 0 || !ok
}

func accept(listener uintptr, remote *rawAddress) (int, syscall.Errno) {
	for {
		fd, errno := remote.fetch(unix.SYS_ACCEPT4, listener, unix.SOCK_NONBLOCK|unix.SOCK_CLOEXEC)
		if errno != unix.EINTR && errno != unix.ECONNABORTED {
			return fd, errno
		}
	}
}

func (l *Listener) failure(err error) error {
	if l.socket.closed.Load() {
		err = net.ErrClosed
	}

	return &net.OpError{Op: "accept", Net: "tcp", Addr: l.Addr(), Err: err}
}

// Addr implements net.Listener.
func (l *Listener) Addr() net.Addr { return l.socket.LocalAddr() }

// Close implements net.Listener.
func (l *Listener) Close() error { return l.socket.Close() }

// SyscallConn implements syscall.Conn.
func (l *Listener) SyscallConn() (syscall.RawConn, error) { return l.socket.SyscallConn() }

// File returns a duplicate of the socket, which the caller owns.
func (l *Listener) File() (file *os.File, err error) {
	err = l.socket.control("file", func(fd uintptr) error {
		dup, err := duplicate(fd)
		if err == nil {
			file = os.NewFile(uintptr(dup), l.Addr().String())
		}

		return err
	})

	return file, err
}

func duplicate(fd uintptr) (int, error) {
	dup, err := unix.FcntlInt(fd, unix.F_DUPFD_CLOEXEC, 0)

	return dup, os.NewSyscallError("fcntl", err)
}
