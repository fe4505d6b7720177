package synhold

import (
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

// The parts of linux/netfilter/nfnetlink_log.h that the log needs.
const (
	messagePacket = unix.NFNL_SUBSYS_ULOG << 8
	messageConfig = unix.NFNL_SUBSYS_ULOG<<8 | 1

	configCommand, commandBind = 1, 1
	configMode, modeCopyPacket = 2, 2
	configThreshold            = 5

	attributePayload = 9
	attributePrefix  = 10

	// headersSize is the size of the netlink and netfilter headers.
	headersSize = unix.SizeofNlMsghdr + 4
	// maxDatagram is far more than one message needs.
	maxDatagram = 8 << 10
)

// openLog returns a socket that receives each message of LogGroup immediately.
func openLog() (*os.File, error) {
	fd, err := unix.Socket(unix.AF_NETLINK, unix.SOCK_RAW|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, unix.NETLINK_NETFILTER)
	if err != nil {
		return nil, fmt.Errorf("open a netlink socket: %w", err)
	}

	enlarge(fd, unix.SO_RCVBUFFORCE, unix.SO_RCVBUF)

	if err := bindLog(fd); err != nil {
		_ = unix.Close(fd)
		return nil, fmt.Errorf("bind NFLOG group %d, which another process may be using: %w", LogGroup, err)
	}

	return fileOf(fd), nil
}

func bindLog(fd int) error {
	request := make([]byte, headersSize)
	request = appendAttribute(request, configCommand, commandBind)
	request = appendAttribute(request, configMode, 0, 0, 0, maxSegmentSize, modeCopyPacket, 0)
	request = appendAttribute(request, configThreshold, 0, 0, 0, 1)

	binary.NativeEndian.PutUint32(request, uint32(len(request))) //nolint:gosec // a few bytes
	binary.NativeEndian.PutUint16(request[4:], messageConfig)
	binary.NativeEndian.PutUint16(request[6:], unix.NLM_F_REQUEST|unix.NLM_F_ACK)
	binary.BigEndian.PutUint16(request[headersSize-2:], LogGroup)

	if err := unix.Sendto(fd, request, 0, &unix.SockaddrNetlink{Family: unix.AF_NETLINK}); err != nil {
		return err
	}

	// The kernel has responded during the call, possibly after logging some packets.
	response := make([]byte, maxDatagram)

	for {
		if _, err := unix.Read(fd, response); err != nil {
			return err
		}

		if binary.NativeEndian.Uint16(response[4:]) != unix.NLMSG_ERROR {
			continue
		}

		if code := -binary.NativeEndian.Uint32(response[unix.SizeofNlMsghdr:]); code != 0 {
			return unix.Errno(code)
		}

		return nil
	}
}

// duplicate returns another descriptor for the log.
func duplicate(log *os.File) (*os.File, error) {
	raw, err := log.SyscallConn()
	if err != nil {
		return nil, err
	}

	var second int

	closed := raw.Control(func(fd uintptr) { second, err = unix.FcntlInt(fd, unix.F_DUPFD_CLOEXEC, 0) })
	if err := errors.Join(closed, err); err != nil {
		return nil, fmt.Errorf("duplicate the log's socket: %w", err)
	}

	return fileOf(second), nil
}

// awaitUnread returns true once the log has had unread messages for the given time, or false if it is closed first.
func awaitUnread(log *os.File, duration time.Duration) bool {
	const samples = 10

	raw, err := log.SyscallConn()
	if err != nil {
		return false
	}

	for {
		if raw.Read(hasMessages) != nil {
			return false
		}

		unread, count := true, 0
		for ; unread && count < samples; count++ {
			// The lease must be able to end at once, so this can't sleep.
			_ = log.SetReadDeadline(time.Now().Add(duration / samples))
			_ = raw.Read(func(uintptr) bool { return false })

			if raw.Control(func(fd uintptr) { unread = hasMessages(fd) }) != nil {
				return false
			}
		}

		if unread {
			return true
		}

		_ = log.SetReadDeadline(time.Time{})
	}
}

// hasMessages doesn't read from the socket, which would hide an overflow from the proxy.
func hasMessages(fd uintptr) bool {
	polled := []unix.PollFd{{Fd: int32(fd), Events: unix.POLLIN}} //nolint:gosec // a descriptor is small
	ready, _ := unix.Poll(polled, 0)

	return ready > 0
}

// logReader passes the kernel's messages on in order. It is safe for concurrent use.
type logReader struct {
	socket   *os.File
	logged   func(prefix string, packet []byte)
	overflow func()

	mu     sync.Mutex
	buffer [maxDatagram]byte
}

func newLogReader(socket *os.File, logged func(prefix string, packet []byte), overflow func()) *logReader {
	return &logReader{socket: socket, logged: logged, overflow: overflow}
}

// follow reads until the socket is closed or fails.
func (r *logReader) follow() error {
	raw, err := r.socket.SyscallConn()
	if err != nil {
		return err
	}

	closed := raw.Read(func(fd uintptr) bool {
		err = r.readAll(descriptor(fd))
		return err != nil
	})

	return fmt.Errorf("read the kernel's log: %w", errors.Join(err, closed))
}

// drain reads what has been logged so far.
func (r *logReader) drain() {
	if raw, err := r.socket.SyscallConn(); err == nil {
		_ = raw.Control(func(fd uintptr) { _ = r.readAll(descriptor(fd)) }) // follow reports errors
	}
}

func (r *logReader) readAll(fd int) error {
	r.mu.Lock()
	defer r.mu.Unlock()

	for {
		n, err := unix.Read(fd, r.buffer[:])

		switch {
		case err == nil:
			parseLog(r.buffer[:n], r.logged)
		case errors.Is(err, unix.ENOBUFS):
			r.overflow()
		case errors.Is(err, unix.EAGAIN):
			return nil
		case !errors.Is(err, unix.EINTR):
			return err
		}
	}
}

// parseLog calls logged for each packet in a datagram.
func parseLog(datagram []byte, logged func(prefix string, packet []byte)) {
	for len(datagram) >= headersSize {
		size := int(binary.NativeEndian.Uint32(datagram))
		if size < headersSize || size > len(datagram) {
			return
		}

		if binary.NativeEndian.Uint16(datagram[4:]) == messagePacket {
			logged(parseLogAttributes(datagram[headersSize:size]))
		}

		datagram = datagram[min(aligned(size), len(datagram)):]
	}
}

func parseLogAttributes(attributes []byte) (prefix string, packet []byte) {
	for len(attributes) > unix.SizeofNlAttr {
		size := int(binary.NativeEndian.Uint16(attributes))
		if size < unix.SizeofNlAttr || size > len(attributes) {
			break
		}

		switch value := attributes[unix.SizeofNlAttr:size]; binary.NativeEndian.Uint16(attributes[2:]) {
		case attributePrefix:
			prefix = unix.ByteSliceToString(value)
		case attributePayload:
			packet = value
		}

		attributes = attributes[min(aligned(size), len(attributes)):]
	}

	return prefix, packet
}

// appendAttribute appends a netlink attribute.
func appendAttribute(b []byte, kind uint16, value ...byte) []byte {
	b = binary.NativeEndian.AppendUint16(b, uint16(unix.SizeofNlAttr+len(value))) //nolint:gosec // a few bytes
	b = binary.NativeEndian.AppendUint16(b, kind)
	b = append(b, value...)

	return append(b, make([]byte, aligned(len(value))-len(value))...)
}

func aligned(size int) int { return (size + unix.NLA_ALIGNTO - 1) &^ (unix.NLA_ALIGNTO - 1) }
