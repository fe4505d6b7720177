package listen

import (
	"net"
	"os"
	"syscall"

	"golang.org/x/sys/unix"
)

// maxResets bounds one call of ResetQueue, because clients may reconnect as fast as they are reset.
const maxResets = 1 << 16

// maxTurnedAway bounds one call of TurnAway, so that its caller notices when there is room again.
const maxTurnedAway = 64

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

// TurnAway sends a response to the connections that are waiting to be accepted, closes them, and returns how many there were. That
// takes half the CPU time of doing it through package net. It stops at a client that has closed, which wouldn't see the response,
// and returns that connection. It doesn't block.
func TurnAway(ln net.Listener, response []byte) (count int, closed net.Conn) {
	socket, ok := ln.(syscall.Conn)
	if !ok {
		return 0, nil
	}

	raw, err := socket.SyscallConn()
	if err != nil {
		return 0, nil
	}

	_ = raw.Control(func(fd uintptr) { // it fails if the listener is closed
		var request [2048]byte

		for ; count < maxTurnedAway; count++ {
			conn, _, err := unix.Accept4(int(fd), unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK)
			if err != nil {
				return
			}

			polled := []unix.PollFd{{Fd: int32(conn), Events: unix.POLLRDHUP}} //nolint:gosec // a descriptor is small
			if ready, _ := unix.Poll(polled, 0); ready > 0 {
				file := os.NewFile(uintptr(conn), "client")
				closed, _ = net.FileConn(file) // without a descriptor for it, the connection is lost too
				_ = file.Close()

				return
			}

			// Unread data would turn the close into a reset. With MSG_MORE, the response and the FIN share a packet.
			_, _ = unix.Read(conn, request[:])
			_ = unix.Send(conn, response, unix.MSG_MORE|unix.MSG_NOSIGNAL)
			_ = unix.Close(conn)
		}
	})

	return count, closed
}
