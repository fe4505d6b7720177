package observe

import (
	"encoding/binary"
	"net/netip"
)

// TCP flags (RFC 9293).
const (
	flagFIN = 0x01
	flagSYN = 0x02
	flagRST = 0x04
	flagACK = 0x10
)

// segment is the header of a TCP packet.
type segment struct {
	sequence     uint32
	acknowledged uint32
	length       uint32 // of the payload
	flags        byte
}

func (s segment) has(flag byte) bool { return s.flags&flag != 0 }

// parseSegment parses the start of an IP packet that carries TCP.
func parseSegment(packet []byte) (addresses flow, parsed segment, ok bool) {
	const protocolTCP, ipv6Header, throughFlags = 6, 40, 14

	if len(packet) < ipv6Header { // also the minimum for TCP over IPv4
		return flow{}, segment{}, false
	}

	from, to := netip.AddrFrom4([4]byte(packet[12:])), netip.AddrFrom4([4]byte(packet[16:]))
	protocol, offset := packet[9], int(packet[0]&0x0f)*4
	total := int(binary.BigEndian.Uint16(packet[2:]))

	if packet[0]>>4 == 6 {
		from, to = netip.AddrFrom16([16]byte(packet[8:])), netip.AddrFrom16([16]byte(packet[24:]))
		protocol, offset = packet[6], ipv6Header
		total = ipv6Header + int(binary.BigEndian.Uint16(packet[4:]))

		for protocol != protocolTCP && offset+2 <= len(packet) { // extension headers
			protocol, offset = packet[offset], offset+8+8*int(packet[offset+1])
		}
	}

	if protocol != protocolTCP || offset+throughFlags > len(packet) {
		return flow{}, segment{}, false
	}

	header := packet[offset:]
	addresses.from = netip.AddrPortFrom(from, binary.BigEndian.Uint16(header))
	addresses.to = netip.AddrPortFrom(to, binary.BigEndian.Uint16(header[2:]))

	headerLength := int(header[12]>>4) * 4
	parsed = segment{
		sequence:     binary.BigEndian.Uint32(header[4:]),
		acknowledged: binary.BigEndian.Uint32(header[8:]),
		length:       uint32(max(total-offset-headerLength, 0)), //nolint:gosec // at most 65,535
		flags:        header[13],
	}

	return addresses, parsed, true
}
