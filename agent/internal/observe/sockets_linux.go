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
	"github.com/meshd/meshd/internal/netlink"
	"github.com/meshd/meshd/internal/sockdiag"
)

// trackedLiberally is IP_CT_TCP_FLAG_BE_LIBERAL, which conntrack sets on a connection whose handshake it missed.
const trackedLiberally = 0x08

const conntrackGetMessage = unix.NFNL_SUBSYS_CTNETLINK<<8 | nl.IPCTNL_MSG_CT_GET

// maxSockets bounds the memory of one scan.
const maxSockets = 1 << 18

func listeningTCP() ([]socket, error) { return listSockets(unix.IPPROTO_TCP, sockdiag.Listening) }
func listeningUDP() ([]socket, error) { return listSockets(unix.IPPROTO_UDP, sockdiag.Closed) }
func connectedTCP() ([]socket, error) { return listSockets(unix.IPPROTO_TCP, sockdiag.Established) }

// listSockets returns the sockets in one state.
func listSockets(protocol byte, state sockdiag.States) (all []socket, err error) {
	err = sockdiag.Dump(protocol, state, func(s sockdiag.Socket) {
		if len(all) < maxSockets {
			all = append(all, socketOf(s))
		}
	})
	if err != nil {
		return nil, fmt.Errorf("list sockets: %w", err)
	}

	if len(all) == maxSockets {
		return nil, errors.New("list sockets: there are too many")
	}

	return all, nil
}

func socketOf(s sockdiag.Socket) socket {
	converted := socket{
		local:   netip.AddrPortFrom(s.Local.Addr().Unmap(), s.Local.Port()),
		remote:  netip.AddrPortFrom(s.Remote.Addr().Unmap(), s.Remote.Port()),
		user:    s.User,
		swapped: s.Mark == capture.SwapMark,
	}

	if s.Cgroup != 0 {
		converted.cgroup = capture.CgroupHash(s.Cgroup)
	}

	return converted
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

	nest := func(kind uint16, children ...[]byte) []byte {
		return netlink.Encode(kind|unix.NLA_F_NESTED, slices.Concat(children...)...)
	}

	tuple := nest(nl.CTA_TUPLE_ORIG,
		nest(nl.CTA_TUPLE_IP,
			netlink.Encode(source, f.from.Addr().AsSlice()...),
			netlink.Encode(destination, f.to.Addr().AsSlice()...),
		),
		nest(nl.CTA_TUPLE_PROTO,
			netlink.Encode(nl.CTA_PROTO_NUM, unix.IPPROTO_TCP),
			netlink.Encode(nl.CTA_PROTO_SRC_PORT, nl.BEUint16Attr(f.from.Port())...),
			netlink.Encode(nl.CTA_PROTO_DST_PORT, nl.BEUint16Attr(f.to.Port())...),
		),
	)

	parse := func(tuple []byte) flow {
		addresses, ports := netlink.Attribute(tuple, 0, nl.CTA_TUPLE_IP), netlink.Attribute(tuple, 0, nl.CTA_TUPLE_PROTO)

		return flow{
			from: parseAddress(netlink.Attribute(addresses, 0, source), netlink.Attribute(ports, 0, nl.CTA_PROTO_SRC_PORT)),
			to:   parseAddress(netlink.Attribute(addresses, 0, destination), netlink.Attribute(ports, 0, nl.CTA_PROTO_DST_PORT)),
		}
	}

	body := append([]byte{family, unix.NFNETLINK_V0, 0, 0}, tuple...)
	err := netlink.Request(p.tracker, p.trackerBuffer[:], conntrackGetMessage, unix.NLM_F_ACK, body, func(_ uint16, message []byte) {
		tracked.original = parse(netlink.Attribute(message, nl.SizeofNfgenmsg, nl.CTA_TUPLE_ORIG))
		tracked.reply = parse(netlink.Attribute(message, nl.SizeofNfgenmsg, nl.CTA_TUPLE_REPLY))

		tcp := netlink.Attribute(netlink.Attribute(message, nl.SizeofNfgenmsg, nl.CTA_PROTOINFO), 0, nl.CTA_PROTOINFO_TCP)
		flags := netlink.Attribute(tcp, 0, nl.CTA_PROTOINFO_TCP_FLAGS_ORIGINAL)
		tracked.midstream = len(flags) > 0 && flags[0]&trackedLiberally != 0
	})

	return tracked, err == nil
}
