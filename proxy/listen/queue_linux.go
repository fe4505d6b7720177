package listen

import (
	"net"
	"os"
	"syscall"

	"golang.org/x/sys/unix"
)

// maxResets bounds one call of ResetQueue, because clients may reconnect as fast as they are reset.
const maxResets = 1 << 16

// ResetQueue resets the connections that are waiting to be accepted on a stream socket from Open, and returns how many there were.
// It doesn't block, and the socket keeps listening.
func ResetQueue(f *os.File) (count int) {
	_ = Control(f, func(fd int) error { // the loop normally ends with EAGAIN
		for ; count < maxResets; count++ {
			conn, _, err := unix.Accept4(fd, unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK)
			if err != nil {
				return err
			}
			_ = unix.SetsockoptLinger(conn, unix.SOL_SOCKET, unix.SO_LINGER, &unix.Linger{Onoff: 1}) // without it, the close is still a failure
			_ = unix.Close(conn)
		}
		return nil
	})
	return count
}

// SetBacklog changes how many connections may wait to be accepted on a stream listener, up to the system's limit. Those that are
// already waiting stay. It does nothing for other listeners.
func SetBacklog(ln net.Listener, length int) {
	socket, ok := ln.(syscall.Conn)
	if !ok {
		return
	}

	if raw, err := socket.SyscallConn(); err == nil {
		_ = raw.Control(func(fd uintptr) { _ = unix.Listen(int(fd), length) }) // on failure, the length stays
	}
}
