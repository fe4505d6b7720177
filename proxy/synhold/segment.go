package synhold

import (
	"encoding/binary"
	"net/netip"
	"slices"
)

// Header sizes and field values of IP and TCP (RFCs 791, 8200, 9293 and 7323).
const (
	ipv4HeaderSize = 20
	ipv6HeaderSize = 40
	tcpHeaderSize  = 20
	protocolTCP    = 6
	usualTTL       = 64

	flagSYN = 0x02
	flagRST = 0x04
	flagACK = 0x10

	optionEnd         = 0
	optionNoOp        = 1
	optionMSS         = 2
	optionWindowScale = 3
	optionSACK        = 4
	optionTimestamps  = 8

	// maxSegmentSize is the size of both headers with the most options.
	maxSegmentSize = 120
)

// segment is the part of a TCP packet that a handshake depends on. It has no data, so a client with TCP Fast Open sends that again.
type segment struct {
	from, to netip.AddrPort
	seq, ack uint32
	flags    byte
	window   uint16

	mss                           uint16 // 0 if absent
	hasScale, hasSACK, timestamps bool
	scale                         byte
	timestamp                     uint32
}

// parseSegment parses an IP packet, which may be truncated after the TCP header.
func parseSegment(packet []byte) (s segment, ok bool) {
	var from, to, tcp []byte

	switch {
	case len(packet) >= ipv4HeaderSize && packet[0]>>4 == 4 && packet[9] == protocolTCP:
		from, to, tcp = packet[12:16], packet[16:20], packet[min(int(packet[0]&0x0f)*4, len(packet)):]
	case len(packet) >= ipv6HeaderSize && packet[0]>>4 == 6 && packet[6] == protocolTCP:
		from, to, tcp = packet[8:24], packet[24:40], packet[ipv6HeaderSize:]
	}

	if len(tcp) < tcpHeaderSize {
		return segment{}, false
	}

	s = segment{
		from:   addressAndPort(from, tcp[0:]),
		to:     addressAndPort(to, tcp[2:]),
		seq:    binary.BigEndian.Uint32(tcp[4:]),
		ack:    binary.BigEndian.Uint32(tcp[8:]),
		flags:  tcp[13] & (flagSYN | flagRST | flagACK),
		window: binary.BigEndian.Uint16(tcp[14:]),
	}

	end := min(max(int(tcp[12]>>4)*4, tcpHeaderSize), len(tcp))
	s.parseOptions(tcp[tcpHeaderSize:end])

	return s, true
}

func addressAndPort(address, port []byte) netip.AddrPort {
	parsed, _ := netip.AddrFromSlice(address)

	return netip.AddrPortFrom(parsed, binary.BigEndian.Uint16(port))
}

func (s *segment) parseOptions(options []byte) {
	for len(options) >= 2 && options[0] != optionEnd {
		kind, size := options[0], int(options[1])
		if kind == optionNoOp {
			options = options[1:]
			continue
		}

		if size < 2 || size > len(options) {
			return
		}

		switch value := options[2:size]; {
		case kind == optionMSS && len(value) == 2:
			s.mss = binary.BigEndian.Uint16(value)
		case kind == optionWindowScale && len(value) == 1:
			s.hasScale, s.scale = true, value[0]
		case kind == optionSACK:
			s.hasSACK = true
		case kind == optionTimestamps && len(value) == 8:
			s.timestamps, s.timestamp = true, binary.BigEndian.Uint32(value)
		}

		options = options[size:]
	}
}

// refusal returns the reset with which a closed port responds to a SYN.
func (s segment) refusal() segment {
	return segment{from: s.to, to: s.from, ack: s.seq + 1, flags: flagRST | flagACK}
}

// packet returns the segment as an IP packet for a raw socket. The kernel fills in the checksum of an IPv4 header.
func (s segment) packet() []byte {
	tcp := s.tcpHeader()
	addresses := slices.Concat(s.from.Addr().AsSlice(), s.to.Addr().AsSlice())
	binary.BigEndian.PutUint16(tcp[16:], checksum(addresses, tcp))

	size := byte(len(tcp)) //nolint:gosec // a header has at most 60 bytes
	if s.to.Addr().Is4() {
		return slices.Concat([]byte{0x45, 0, 0, ipv4HeaderSize + size, 0, 0, 0, 0, usualTTL, protocolTCP, 0, 0}, addresses, tcp)
	}

	return slices.Concat([]byte{0x60, 0, 0, 0, 0, size, protocolTCP, usualTTL}, addresses, tcp)
}

// tcpHeader returns the TCP header without its checksum. Every option is padded to four bytes.
func (s segment) tcpHeader() []byte {
	header := make([]byte, tcpHeaderSize, 2*tcpHeaderSize+4)
	binary.BigEndian.PutUint16(header[0:], s.from.Port())
	binary.BigEndian.PutUint16(header[2:], s.to.Port())
	binary.BigEndian.PutUint32(header[4:], s.seq)
	binary.BigEndian.PutUint32(header[8:], s.ack)
	header[13] = s.flags
	binary.BigEndian.PutUint16(header[14:], s.window)

	if s.mss != 0 {
		header = binary.BigEndian.AppendUint16(append(header, optionMSS, 4), s.mss)
	}

	if s.hasScale {
		header = append(header, optionNoOp, optionWindowScale, 3, s.scale)
	}

	if s.hasSACK {
		header = append(header, optionNoOp, optionNoOp, optionSACK, 2)
	}

	if s.timestamps {
		header = append(header, optionNoOp, optionNoOp, optionTimestamps, 10)
		header = binary.BigEndian.AppendUint32(header, s.timestamp)
		header = binary.BigEndian.AppendUint32(header, 0)
	}

	header[12] = byte(len(header)/4) << 4 //nolint:gosec // at most 15

	return header
}

// checksum returns the TCP checksum of a header without data (RFC 1071).
func checksum(addresses, header []byte) uint16 {
	sum := protocolTCP + len(header)

	for _, part := range [][]byte{addresses, header} {
		for i := 0; i < len(part); i += 2 {
			sum += int(binary.BigEndian.Uint16(part[i:]))
		}
	}

	for sum > 0xffff {
		sum = sum&0xffff + sum>>16
	}

	return ^uint16(sum)
}
