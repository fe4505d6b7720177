package netlink

import (
	"encoding/binary"
	"os"

	"golang.org/x/sys/unix"
)

// MaxDatagram is the size of the largest datagram that the kernel sends.
const MaxDatagram = 32 << 10

// Open returns the descriptor of a nonblocking socket in the calling thread's network namespace.
func Open(protocol int) (fd int, err error) {
	fd, err = unix.Socket(unix.AF_NETLINK, unix.SOCK_RAW|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, protocol)

	return fd, os.NewSyscallError("open a netlink socket", err)
}

// OpenFile returns a bound socket that receives the messages of the multicast groups in a bit mask, which may be 0.
// Reads block, and closing the file interrupts them.
func OpenFile(protocol int, groups uint32) (*os.File, error) {
	fd, err := Open(protocol)
	if err != nil {
		return nil, err
	}

	if err := unix.Bind(fd, &unix.SockaddrNetlink{Family: unix.AF_NETLINK, Groups: groups}); err != nil {
		_ = unix.Close(fd)
		return nil, os.NewSyscallError("bind a netlink socket", err)
	}

	return os.NewFile(uintptr(fd), "netlink"), nil
}

// Request sends a request, and calls visit for each message of the response, which it reads into buffer. Without NLM_F_ACK or
// NLM_F_DUMP, the response is one datagram. Request never waits, because the kernel responds during the system calls.
// An error from the kernel is a [unix.Errno].
func Request(fd int, buffer []byte, kind, flags uint16, body []byte, visit func(kind uint16, body []byte)) error {
	if _, err := unix.Write(fd, AppendRequest(buffer[:0], kind, flags, body)); err != nil {
		return err
	}

	// A batch of logged packets also ends with NLMSG_DONE, and can precede an acknowledgment.
	isDump := flags&unix.NLM_F_DUMP == unix.NLM_F_DUMP

	for {
		n, err := unix.Read(fd, buffer)
		if err != nil {
			return err
		}

		var result error

		done := !isDump && flags&unix.NLM_F_ACK == 0

		err = Parse(buffer[:n], func(kind uint16, body []byte) {
			if kind == unix.NLMSG_ERROR || kind == unix.NLMSG_DONE && isDump {
				done, result = true, status(body)
			} else {
				visit(kind, body)
			}
		})
		if err != nil {
			return err
		}

		if done {
			return result
		}
	}
}

// status returns the error in the last message of a response.
func status(body []byte) error {
	if len(body) < 4 {
		return errTruncated
	}

	if code := -binary.NativeEndian.Uint32(body); code != 0 {
		return unix.Errno(code)
	}

	return nil
}
