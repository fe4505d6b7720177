package sockdiag

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"net/netip"

	"golang.org/x/sys/unix"
)

// Constants from include/uapi/linux/inet_diag.h.
const (
	requestSize     = 8 + idSize // struct inet_diag_req_v2
	messageSize     = 72         // struct inet_diag_msg
	attributeMark   = 15
	attributeCgroup = 21
	retransmitTimer = 1
)

const (
	// ResponseSize is enough for the response to one lookup.
	ResponseSize = 512
	// dumpSize is the size of the largest datagram of a dump.
	dumpSize = 32 << 10
)

var errMalformed = errors.New("unexpected response from the kernel")

// Open returns a nonblocking netlink socket. Reads never have to wait, because the kernel responds during the system calls.
func Open() (fd int, err error) {
	return unix.Socket(unix.AF_NETLINK, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, unix.NETLINK_SOCK_DIAG)
}

// Dump calls visit for each IPv4 and IPv6 socket of an IP protocol that is in one of the states. It needs no privileges.
func Dump(protocol byte, states States, visit func(Socket)) error {
	buffer := make([]byte, dumpSize)

	for _, family := range []byte{unix.AF_INET, unix.AF_INET6} {
		dump := request{kind: unix.SOCK_DIAG_BY_FAMILY, flags: unix.NLM_F_DUMP, family: family, protocol: protocol, states: states}
		if err := dump.send(buffer, visit); err != nil {
			return err
		}
	}

	return nil
}

// Lookup returns the TCP socket that has two addresses, or else the one that listens at local. If there is neither, the error matches
// fs.ErrNotExist.
func Lookup(local, remote netip.AddrPort) (found Socket, err error) {
	var buffer [ResponseSize]byte
	err = lookupRequest(local, remote).send(buffer[:], func(s Socket) { found = s })

	return found, err
}

// AppendLookup appends the request of Lookup, for a caller that sends several at once. remote may be zero.
func AppendLookup(b []byte, local, remote netip.AddrPort) []byte {
	return lookupRequest(local, remote).appendTo(b)
}

// Reset aborts a TCP socket from Dump, unless it is already gone. It needs CAP_NET_ADMIN, and a kernel with CONFIG_INET_DIAG_DESTROY.
func Reset(s Socket) error {
	destroy := request{kind: unix.SOCK_DESTROY, flags: unix.NLM_F_ACK, family: s.family, protocol: unix.IPPROTO_TCP, id: s.id}

	err := destroy.send(make([]byte, ResponseSize), func(Socket) {})
	if errors.Is(err, unix.ENOENT) {
		return nil
	}

	return err
}

// request is a netlink header and a struct inet_diag_req_v2.
type request struct {
	kind, flags      uint16
	family, protocol byte
	states           States
	id               [idSize]byte
}

func lookupRequest(local, remote netip.AddrPort) request {
	r := request{kind: unix.SOCK_DIAG_BY_FAMILY, family: unix.AF_INET6, protocol: unix.IPPROTO_TCP, states: math.MaxUint32}
	if local.Addr().Unmap().Is4() {
		r.family = unix.AF_INET
	}

	binary.BigEndian.PutUint16(r.id[0:], local.Port())
	binary.BigEndian.PutUint16(r.id[2:], remote.Port())
	copy(r.id[4:], local.Addr().Unmap().AsSlice())
	copy(r.id[20:], remote.Addr().Unmap().AsSlice())
	binary.NativeEndian.PutUint64(r.id[40:], math.MaxUint64) // INET_DIAG_NOCOOKIE

	return r
}

func (r request) appendTo(b []byte) []byte {
	var message [unix.SizeofNlMsghdr + requestSize]byte
	binary.NativeEndian.PutUint32(message[0:], uint32(len(message)))
	binary.NativeEndian.PutUint16(message[4:], r.kind)
	binary.NativeEndian.PutUint16(message[6:], unix.NLM_F_REQUEST|r.flags)

	body := message[unix.SizeofNlMsghdr:]
	body[0], body[1] = r.family, r.protocol
	binary.NativeEndian.PutUint32(body[4:], uint32(r.states))
	copy(body[8:], r.id[:])

	return append(b, message[:]...)
}

// send sends the request on a new socket, and calls visit for each socket in the response.
func (r request) send(buffer []byte, visit func(Socket)) error {
	fd, err := Open()
	if err != nil {
		return fmt.Errorf("open a sock_diag socket: %w", err)
	}
	defer unix.Close(fd) //nolint:errcheck // it has no buffered data

	if _, err := unix.Write(fd, r.appendTo(buffer[:0])); err != nil {
		return fmt.Errorf("send a sock_diag request: %w", err)
	}

	for {
		n, err := unix.Read(fd, buffer)
		if err != nil {
			return fmt.Errorf("read a sock_diag response: %w", err)
		}

		done, err := Parse(buffer[:n], visit)
		if err != nil {
			return fmt.Errorf("sock_diag: %w", err)
		}

		if done || r.flags != unix.NLM_F_DUMP {
			return nil
		}
	}
}

// Parse calls visit for each socket in one datagram of a response, and reports whether the datagram ends a dump.
func Parse(datagram []byte, visit func(Socket)) (done bool, err error) {
	for len(datagram) >= unix.SizeofNlMsghdr {
		size, kind := int(binary.NativeEndian.Uint32(datagram)), binary.NativeEndian.Uint16(datagram[4:])
		if size < unix.SizeofNlMsghdr || size > len(datagram) {
			break
		}

		switch body := datagram[unix.SizeofNlMsghdr:size]; {
		case (kind == unix.NLMSG_DONE || kind == unix.NLMSG_ERROR) && len(body) >= 4:
			if code := -binary.NativeEndian.Uint32(body); code != 0 {
				return false, unix.Errno(code)
			}

			return true, nil
		case kind == unix.SOCK_DIAG_BY_FAMILY && len(body) >= messageSize:
			visit(parseSocket(body))
		default:
			return false, fmt.Errorf("%w: message of type %d with %d bytes", errMalformed, kind, len(body))
		}

		datagram = skip(datagram, size)
		if len(datagram) == 0 {
			return false, nil
		}
	}

	return false, fmt.Errorf("%w: truncated message", errMalformed)
}

// parseSocket parses a struct inet_diag_msg and its attributes.
func parseSocket(message []byte) Socket {
	family := message[0]
	s := Socket{
		Local:          parseAddress(family, message[8:], message[4:]),
		Remote:         parseAddress(family, message[24:], message[6:]),
		State:          1 << message[1],
		Unacknowledged: binary.NativeEndian.Uint32(message[60:]),
		User:           binary.NativeEndian.Uint32(message[64:]),
		Inode:          binary.NativeEndian.Uint32(message[68:]),
		family:         family,
		id:             [idSize]byte(message[4:]),
	}

	if message[2] == retransmitTimer {
		s.Retransmits = message[3]
	}

	for rest := message[messageSize:]; len(rest) >= unix.SizeofNlAttr; {
		size, kind := int(binary.NativeEndian.Uint16(rest)), binary.NativeEndian.Uint16(rest[2:])
		if size < unix.SizeofNlAttr || size > len(rest) {
			break
		}

		switch value := rest[unix.SizeofNlAttr:size]; {
		case kind == attributeMark && len(value) == 4:
			s.Mark = binary.NativeEndian.Uint32(value)
		case kind == attributeCgroup && len(value) == 8:
			s.Cgroup = binary.NativeEndian.Uint64(value)
		}

		rest = skip(rest, size)
	}

	return s
}

func parseAddress(family byte, ip, port []byte) netip.AddrPort {
	address := netip.AddrFrom4([4]byte(ip))
	if family == unix.AF_INET6 {
		address = netip.AddrFrom16([16]byte(ip))
	}

	return netip.AddrPortFrom(address, binary.BigEndian.Uint16(port))
}

// skip returns what follows a message or an attribute, and its padding.
func skip(b []byte, size int) []byte {
	padded := (size + unix.NLA_ALIGNTO - 1) &^ (unix.NLA_ALIGNTO - 1)

	return b[min(padded, len(b)):]
}
