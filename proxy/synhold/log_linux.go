package synhold

import (
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"slices"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/internal/netlink"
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

	// headerSize is the size of the netfilter header, which precedes the attributes.
	headerSize = 4
	// maxDatagram is far more than one message needs.
	maxDatagram = 8 << 10
)

// openLog returns a socket that receives each message of LogGroup immediately.
func openLog() (*os.File, error) {
	fd, err := netlink.Open(unix.NETLINK_NETFILTER)
	if err != nil {
		return nil, err
	}

	enlarge(fd, unix.SO_RCVBUFFORCE, unix.SO_RCVBUF)

	if err := bindLog(fd); err != nil {
		_ = unix.Close(fd)
		return nil, fmt.Errorf("bind NFLOG group %d, which another process may be using: %w", LogGroup, err)
	}

	return fileOf(fd), nil
}

func bindLog(fd int) error {
	body := slices.Concat(
		binary.BigEndian.AppendUint16([]byte{unix.AF_UNSPEC, unix.NFNETLINK_V0}, LogGroup),
		netlink.Encode(configCommand, commandBind),
		netlink.Encode(configMode, 0, 0, 0, maxSegmentSize, modeCopyPacket, 0),
		netlink.Encode(configThreshold, 0, 0, 0, 1),
	)

	// Some packets may be logged before the acknowledgment.
	return netlink.Request(fd, make([]byte, maxDatagram), messageConfig, unix.NLM_F_ACK, body, func(uint16, []byte) {})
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

// parseLog calls logged for each packet in a datagram, and ignores everything else.
func parseLog(datagram []byte, logged func(prefix string, packet []byte)) {
	_ = netlink.Parse(datagram, func(kind uint16, body []byte) {
		if kind == messagePacket {
			prefix := netlink.Attribute(body, headerSize, attributePrefix)
			logged(unix.ByteSliceToString(prefix), netlink.Attribute(body, headerSize, attributePayload))
		}
	})
}
