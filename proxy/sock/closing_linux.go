package sock

import (
	"encoding/binary"
	"fmt"
	"net/netip"
	"syscall"

	"golang.org/x/sys/unix"
)

const (
	closingStates = 1<<unix.BPF_TCP_FIN_WAIT1 | 1<<unix.BPF_TCP_FIN_WAIT2 | 1<<unix.BPF_TCP_CLOSING | 1<<unix.BPF_TCP_LAST_ACK

	// These are offsets in struct inet_diag_msg.
	diagTimer       = 2
	diagRetransmits = 3
	diagLocalPort   = 4
	diagWriteQueue  = 60

	retransmitTimer = 1
	dumpBufferSize  = 32 << 10
)

// ClosingSockets lists the closing TCP sockets of all processes in this network namespace. It needs no privileges.
func ClosingSockets() ([]ClosingSocket, error) {
	var all []ClosingSocket

	for _, address := range []netip.Addr{netip.IPv4Unspecified(), netip.IPv6Unspecified()} {
		sockets, err := dumpClosingSockets(netip.AddrPortFrom(address, 0))
		if err != nil {
			return nil, fmt.Errorf("list the closing sockets: %w", err)
		}

		all = append(all, sockets...)
	}

	return all, nil
}

// dumpClosingSockets lists the closing sockets in the address family of wildcard.
func dumpClosingSockets(wildcard netip.AddrPort) ([]ClosingSocket, error) {
	fd, err := unix.Socket(unix.AF_NETLINK, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, unix.NETLINK_SOCK_DIAG)
	if err != nil {
		return nil, err
	}
	defer unix.Close(fd) //nolint:errcheck // nothing to do about it

	request := encodeDiagRequest(wildcard, wildcard)
	binary.NativeEndian.PutUint16(request[6:], unix.NLM_F_REQUEST|unix.NLM_F_DUMP)
	binary.NativeEndian.PutUint32(request[diagStates:], closingStates)
	if err := unix.Sendto(fd, request, 0, &unix.SockaddrNetlink{Family: unix.AF_NETLINK}); err != nil {
		return nil, err
	}

	var sockets []ClosingSocket
	buffer := make([]byte, dumpBufferSize)

	for {
		n, _, err := unix.Recvfrom(fd, buffer, 0)
		if err != nil {
			return nil, err
		}

		messages, err := syscall.ParseNetlinkMessage(buffer[:n])
		if err != nil {
			return nil, err
		}

		for _, message := range messages {
			if message.Header.Type == unix.NLMSG_DONE {
				return sockets, nil
			}
			if message.Header.Type != unix.SOCK_DIAG_BY_FAMILY || len(message.Data) < diagAnswer {
				return nil, fmt.Errorf("unexpected netlink message of type %d", message.Header.Type)
			}

			sockets = append(sockets, parseClosingSocket(message.Data))
		}
	}
}

func parseClosingSocket(message []byte) ClosingSocket {
	hasData := binary.NativeEndian.Uint32(message[diagWriteQueue:]) > 1 // the FIN counts as a byte
	unresponsive := message[diagTimer] == retransmitTimer && message[diagRetransmits] >= unresponsiveAfter

	return ClosingSocket{
		LocalPort:  binary.BigEndian.Uint16(message[diagLocalPort:]),
		Owned:      binary.NativeEndian.Uint32(message[diagInode:]) != 0,
		Delivering: hasData && !unresponsive,
	}
}
