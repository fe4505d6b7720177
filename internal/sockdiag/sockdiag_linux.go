package sockdiag

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"net/netip"

	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/internal/netlink"
)

// Constants from include/uapi/linux/inet_diag.h.
const (
	requestSize     = 8 + idSize // struct inet_diag_req_v2
	messageSize     = 72         // struct inet_diag_msg
	attributeMark   = 15
	attributeCgroup = 21
	retransmitTimer = 1
)

// ResponseSize is enough for the response to one lookup.
const ResponseSize = 512

var errMalformed = errors.New("unexpected response from the kernel")

// Dump calls visit for each IPv4 and IPv6 socket of an IP protocol that is in one of the states. It needs no privileges.
func Dump(protocol byte, states States, visit func(Socket)) error {
	return DumpPort(protocol, states, 0, visit)
}

// DumpPort is like Dump, but lets the kernel skip the sockets on other local ports, unless port is 0.
func DumpPort(protocol byte, states States, port uint16, visit func(Socket)) error {
	buffer := make([]byte, netlink.MaxDatagram)

	for _, family := range []byte{unix.AF_INET, unix.AF_INET6} {
		dump := request{kind: unix.SOCK_DIAG_BY_FAMILY, flags: unix.NLM_F_DUMP, family: family, protocol: protocol, states: states}
		binary.BigEndian.PutUint16(dump.id[:], port)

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
	body := lookupRequest(local, remote).body()

	return netlink.AppendRequest(b, unix.SOCK_DIAG_BY_FAMILY, 0, body[:])
}

// ParseLookup parses the response to one request of AppendLookup. It returns false if the response describes no socket.
func ParseLookup(datagram []byte) (found Socket, ok bool) {
	_ = netlink.Parse(datagram, func(kind uint16, body []byte) { found, ok = parseSocket(kind, body) })

	return found, ok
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

func (r request) body() (body [requestSize]byte) {
	body[0], body[1] = r.family, r.protocol
	binary.NativeEndian.PutUint32(body[4:], uint32(r.states))
	copy(body[8:], r.id[:])

	return body
}

// send sends the request on a new socket, and calls visit for each socket in the response.
func (r request) send(buffer []byte, visit func(Socket)) error {
	fd, err := netlink.Open(unix.NETLINK_SOCK_DIAG)
	if err != nil {
		return err
	}
	defer unix.Close(fd) //nolint:errcheck // it has no buffered data

	var malformed error

	body := r.body()
	err = netlink.Request(fd, buffer, r.kind, r.flags, body[:], func(kind uint16, message []byte) {
		if socket, ok := parseSocket(kind, message); ok {
			visit(socket)
		} else {
			malformed = errMalformed
		}
	})
	if err := cmp.Or(err, malformed); err != nil {
		return fmt.Errorf("sock_diag: %w", err)
	}

	return nil
}

// parseSocket parses a struct inet_diag_msg and its attributes. It returns false for any other message.
func parseSocket(kind uint16, message []byte) (Socket, bool) {
	if kind != unix.SOCK_DIAG_BY_FAMILY || len(message) < messageSize {
		return Socket{}, false
	}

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

	for kind, value := range netlink.Attributes(message, messageSize) {
		switch {
		case kind == attributeMark && len(value) == 4:
			s.Mark = binary.NativeEndian.Uint32(value)
		case kind == attributeCgroup && len(value) == 8:
			s.Cgroup = binary.NativeEndian.Uint64(value)
		}
	}

	return s, true
}

func parseAddress(family byte, ip, port []byte) netip.AddrPort {
	address := netip.AddrFrom4([4]byte(ip))
	if family == unix.AF_INET6 {
		address = netip.AddrFrom16([16]byte(ip))
	}

	return netip.AddrPortFrom(address, binary.BigEndian.Uint16(port))
}
