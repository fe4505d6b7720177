package dataplane

import (
	"net"
	"syscall"
	"unsafe"

	"golang.org/x/sys/unix"
)

// descriptorLimit returns how many files the process may have open.
func descriptorLimit() int {
	var limit unix.Rlimit
	if err := unix.Getrlimit(unix.RLIMIT_NOFILE, &limit); err != nil {
		return unlimitedDescriptors
	}

	return int(min(limit.Cur, unlimitedDescriptors))
}

// hostMemory returns the size of the host's RAM in bytes, or 0 if it is unknown.
func hostMemory() int64 {
	var info unix.Sysinfo_t
	if err := unix.Sysinfo(&info); err != nil {
		return 0
	}

	return int64(info.Totalram) * int64(info.Unit) //nolint:gosec // far below 2^63
}

// pollSocket returns the state of the socket under nc, or the zero value if it has none.
func pollSocket(nc net.Conn) (state socketState) {
	socket, ok := under(nc).(syscall.Conn)
	if !ok {
		return state
	}

	raw, err := socket.SyscallConn()
	if err != nil {
		return state
	}

	_ = raw.Control(func(fd uintptr) { // it fails only for a closed connection
		polled := unix.PollFd{Fd: int32(fd), Events: unix.POLLOUT} //nolint:gosec // a descriptor is small

		var noWait unix.Timespec

		// After an ordinary system call, a scan may have to queue behind every busy connection.
		//nolint:gosec // both values outlive the call
		_, _, errno := unix.RawSyscall6(unix.SYS_PPOLL, uintptr(unsafe.Pointer(&polled)), 1, uintptr(unsafe.Pointer(&noWait)), 0, 0, 0)
		if errno == 0 {
			state = socketState{hungUp: polled.Revents&unix.POLLHUP != 0, full: polled.Revents == 0}
		}
	})

	return state
}
