package observe

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net/netip"
	"slices"

	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/meshd/meshd/agent/capture"
)

// Constants from include/uapi/linux/inet_diag.h and include/net/tcp_states.h.
const (
	diagRequestSize = 56
	diagMessageSize = 72
	diagMark        = 15
	diagCgroupID    = 21

	stateEstablished = 1
	stateClose       = 7
	stateListen      = 10
)

// trackedLiberally is IP_CT_TCP_FLAG_BE_LIBERAL, which conntrack sets on a connection whose handshake it missed.
const trackedLiberally = 0x08

// maxSockets bounds the memory of one scan.
const maxSockets = 1 << 18

func listeningTCP() ([]socket, error) { return listSockets(unix.IPPROTO_TCP, stateListen) }
func listeningUDP() ([]socket, error) { return listSockets(unix.IPPROTO_UDP, stateClose) }
func connectedTCP() ([]socket, error) { return listSockets(unix.IPPROTO_TCP, stateEstablished) }

// listSockets returns the sockets in one state; see sock_diag(7).
func listSockets(protocol, state byte) (all []socket, err error) {
	diag, err := openNetlink(unix.NETLINK_INET_DIAG)
	if err != nil {
		return nil, err
	}
	defer diag.close()

	for _, family := range []byte{unix.AF_INET, unix.AF_INET6} {
		body := make([]byte, diagRequestSize)
		body[0], body[1] = family, protocol
		binary.NativeEndian.PutUint32(body[4:], 1<<state)

		err := diag.request(nl.SOCK_DIAG_BY_FAMILY, unix.NLM_F_DUMP, body, func(message []byte) {
			if len(message) >= diagMessageSize && len(all) < maxSockets {
				all = append(all, parseSocket(message))
			}
		})
		if err != nil {
			return nil, fmt.Errorf("list sockets: %w", err)
		}
	}

	if len(all) == maxSockets {
		return nil, errors.New("list sockets: there are too many")
	}

	return all, nil
}

// parseSocket parses a struct inet_diag_msg and its attributes.
func parseSocket(message []byte) socket {
	size := 4
	if message[0] == unix.AF_INET6 {
		size = 16
	}

	parsed := socket{
		local:  parseAddress(message[8:8+size], message[4:6]),
		remote: parseAddress(message[24:24+size], message[6:8]),
		user:   binary.NativeEndian.Uint32(message[64:]),
	}

	id := attribute(message, diagMessageSize, diagCgroupID)
	if len(id) == 8 {
		parsed.cgroup = capture.CgroupHash(binary.NativeEndian.Uint64(id))
	}

	mark := attribute(message, diagMessageSize, diagMark)
	parsed.swapped = len(mark) == 4 && binary.NativeEndian.Uint32(mark) == capture.SwapMark

	return parsed
}

func parseAddress(ip, port []byte) netip.AddrPort {
	address, ok := netip.AddrFromSlice(ip)
	if !ok || len(port) != 2 {
		return netip.AddrPort{}
	}

	return netip.AddrPortFrom(address.Unmap(), binary.BigEndian.Uint16(port))
}

// conntrack returns a tracked connection, given either direction. A lookup doesn't turn tracking on.
func (p *probe) conntrack(f flow) (tracked trackedFlow, ok bool) {
	family, source, destination := byte(unix.AF_INET), uint16(nl.CTA_IP_V4_SRC), uint16(nl.CTA_IP_V4_DST)
	if f.from.Addr().Is6() {
		family, source, destination = unix.AF_INET6, nl.CTA_IP_V6_SRC, nl.CTA_IP_V6_DST
	}

	nest := func(kind int, children ...[]byte) []byte {
		return encodeAttribute(kind|unix.NLA_F_NESTED, slices.Concat(children...)...)
	}

	tuple := nest(nl.CTA_TUPLE_ORIG,
		nest(nl.CTA_TUPLE_IP,
			encodeAttribute(int(source), f.from.Addr().AsSlice()...),
			encodeAttribute(int(destination), f.to.Addr().AsSlice()...),
		),
		nest(nl.CTA_TUPLE_PROTO,
			encodeAttribute(nl.CTA_PROTO_NUM, unix.IPPROTO_TCP),
			encodeAttribute(nl.CTA_PROTO_SRC_PORT, nl.BEUint16Attr(f.from.Port())...),
			encodeAttribute(nl.CTA_PROTO_DST_PORT, nl.BEUint16Attr(f.to.Port())...),
		),
	)

	parse := func(tuple []byte) flow {
		addresses, ports := attribute(tuple, 0, nl.CTA_TUPLE_IP), attribute(tuple, 0, nl.CTA_TUPLE_PROTO)

		return flow{
			from: parseAddress(attribute(addresses, 0, source), attribute(ports, 0, nl.CTA_PROTO_SRC_PORT)),
			to:   parseAddress(attribute(addresses, 0, destination), attribute(ports, 0, nl.CTA_PROTO_DST_PORT)),
		}
	}

	body := append([]byte{family, unix.NFNETLINK_V0, 0, 0}, tuple...)
	err := p.tracker.request(unix.NFNL_SUBSYS_CTNETLINK<<8|nl.IPCTNL_MSG_CT_GET, unix.NLM_F_ACK, body, func(message []byte) {
		tracked.original = parse(attribute(message, nl.SizeofNfgenmsg, nl.CTA_TUPLE_ORIG))
		tracked.reply = parse(attribute(message, nl.SizeofNfgenmsg, nl.CTA_TUPLE_REPLY))

		tcp := attribute(attribute(message, nl.SizeofNfgenmsg, nl.CTA_PROTOINFO), 0, nl.CTA_PROTOINFO_TCP)
		flags := attribute(tcp, 0, nl.CTA_PROTOINFO_TCP_FLAGS_ORIGINAL)
		tracked.midstream = len(flags) > 0 && flags[0]&trackedLiberally != 0
	})

	return tracked, err == nil
}
