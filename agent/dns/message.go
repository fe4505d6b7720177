package dns

import (
	"encoding/binary"

	wire "github.com/miekg/dns"
)

const (
	headerSize = 12
	// maxDatagram avoids fragmentation on any path (DNS Flag Day 2020). It also limits queries over TCP.
	maxDatagram = 1232
	// maxLocalDatagram is the largest UDP payload. It applies to clients on this host, whose responses cross no network.
	maxLocalDatagram = 65507
)

// answer is the result of looking up a question in the zone.
type answer struct {
	code                      int
	records, authority, extra []wire.RR
	// why is an extended error, which tools such as dig display (RFC 8914).
	why *wire.EDNS0_EDE
	// pending is set if the servers are about to send the missing data.
	pending bool
	// ready, if not nil, is closed when that data has arrived.
	ready <-chan struct{}
	// foreign is set if the name isn't served here, and may be forwarded. relayed is set if a recursor gave the answer.
	foreign, relayed bool
	// alias is the target of a CNAME record in records, if its own records are still missing.
	alias string
}

func (a answer) because(code uint16, text string) answer {
	a.why = &wire.EDNS0_EDE{InfoCode: code, ExtraText: text}
	return a
}

// parse returns a query, and the response code to reject it with, or 0. The query is nil if the packet
// must be dropped: replying to a response could start a loop.
func parse(packet []byte) (query *wire.Msg, code int) {
	if len(packet) < headerSize || packet[2]&0x80 != 0 {
		return nil, 0
	}
	field := func(i int) uint16 { return binary.BigEndian.Uint16(packet[2*i:]) }
	bare := &wire.Msg{MsgHdr: wire.MsgHdr{Id: field(0), Opcode: int(packet[2] >> 3 & 0xf)}}
	if bare.Opcode != wire.OpcodeQuery {
		return unimplemented(packet, bare), wire.RcodeNotImplemented
	}
	query = &wire.Msg{}
	// Only IXFR queries have an authority record, and they are refused below.
	if len(packet) > maxDatagram || field(2) != 1 || field(3) != 0 || field(4) > 1 || field(5) > 1 || !plainQuestion(packet[headerSize:]) ||
		query.Unpack(packet) != nil || len(query.Question) != 1 || len(query.Ns) != int(field(4)) || len(query.Extra) != int(field(5)) {
		return bare, wire.RcodeFormatError
	}
	switch q, opt := query.Question[0], query.IsEdns0(); {
	case len(query.Extra) > 0 && (opt == nil || opt.Hdr.Name != "."):
		return bare, wire.RcodeFormatError
	case opt != nil && opt.Version() != 0:
		return query, wire.RcodeBadVers
	case q.Qclass != wire.ClassINET || q.Qtype >= wire.TypeTKEY && q.Qtype <= wire.TypeANY: // includes IXFR and AXFR
		return query, wire.RcodeRefused
	default:
		return query, 0
	}
}

// unimplemented returns the query to respond to for an unknown opcode, whose sections can mean anything. The response has an OPT
// record if the query has one (RFC 8906, section 8.1.4).
func unimplemented(packet []byte, bare *wire.Msg) *wire.Msg {
	if m := new(wire.Msg); len(packet) <= maxDatagram && m.Unpack(packet) == nil && m.IsEdns0() != nil {
		bare.SetEdns0(wire.MinMsgSize, false)
	}
	return bare
}

// plainQuestion reports whether a question is complete and has no compression pointer. There is no
// earlier name for a pointer to refer to.
func plainQuestion(b []byte) bool {
	for len(b) > 0 && b[0] < 64 && int(b[0]) < len(b) {
		if b[0] == 0 {
			return len(b) >= 5
		}
		b = b[1+b[0]:]
	}
	return false
}

// client describes where a query came from.
type client struct {
	// stream is set for TCP, local for a client in the listener's own network, and forwarded if its other names are forwarded.
	stream, local, forwarded bool
}

// pack returns the response, truncated to the size that the client accepts.
func pack(query *wire.Msg, a answer, to client) ([]byte, error) {
	m := new(wire.Msg).SetRcode(query, a.code)
	m.Authoritative = !a.relayed && (a.code == wire.RcodeSuccess || a.code == wire.RcodeNameError)
	m.RecursionAvailable = to.forwarded || m.Authoritative // nslookup ignores final answers without this bit
	m.Answer, m.Ns, m.Extra = a.records, a.authority, a.extra
	size := wire.MinMsgSize
	if asked := query.IsEdns0(); asked != nil {
		if size = min(int(asked.UDPSize()), maxLocalDatagram); !to.local {
			size = min(size, maxDatagram)
		}
		if opt := m.SetEdns0(maxDatagram, asked.Do()).IsEdns0(); a.why != nil {
			opt.Option = append(opt.Option, a.why)
		}
	}
	if to.stream {
		size = wire.MaxMsgSize
	}
	m.Truncate(size)
	m.Truncated = len(m.Answer) < len(a.records) || len(m.Ns) < len(a.authority) // not for additional records: RFC 2181, section 9
	return m.Pack()
}
