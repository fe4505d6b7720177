//go:build unix

package sock

import (
	"errors"
	"slices"
	"syscall"

	"golang.org/x/sys/unix"
)

// prepare does nothing, because sockets are already nonblocking.
func prepare(syscall.RawConn) {}

// whenWritable calls try until it is done.
func (c *Conn) whenWritable(try func(fd uintptr) bool) error { return c.raw.Write(try) }

// Look copies the pending data on a Conn's descriptor into p without consuming it. It returns syscall.EAGAIN if there is none.
func Look(fd uintptr, p []byte) (int, error) {
	for {
		n, _, err := unix.Recvfrom(int(fd), p, unix.MSG_PEEK|unix.MSG_DONTWAIT)
		if !errors.Is(err, unix.EINTR) {
			return n, err
		}
	}
}

// Exhausted reports whether connecting failed because this host has no descriptor, memory or port left.
func Exhausted(err error) bool {
	errno, _ := errors.AsType[syscall.Errno](err)
	return slices.Contains([]syscall.Errno{syscall.EMFILE, syscall.ENFILE, syscall.ENOBUFS, syscall.ENOMEM, syscall.EADDRNOTAVAIL}, errno)
}
