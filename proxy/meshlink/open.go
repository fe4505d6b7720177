package meshlink

import (
	"encoding/binary"
	"net"
	"net/netip"
)

// The flags of an open frame. The fields that they announce follow in this order.
const (
	flagReceipt   = 0x01
	flagClient    = 0x02
	flagDialed    = 0x04
	flagTicket    = 0x08
	flagTentative = 0x10
)

const (
	portSize   = 2
	ticketSize = 8
	// maxOpenSize is the size of the flags and all fields.
	maxOpenSize = 1 + 2*net.IPv6len + portSize + ticketSize
)

// Open is what a caller says when it starts a session. The destination must treat its addresses as unverified claims.
type Open struct {
	// Receipt asks the destination to start its data with a receipt.
	Receipt bool
	// Tentative says that the client hasn't connected yet, and offers to confirm the session once it has.
	Tentative bool
	// Client is the address of an ingress gateway's client, or zero.
	Client netip.Addr
	// Dialed is the adopted address that the client connected to, or zero.
	Dialed netip.AddrPort
	// Ticket, unless it is 0, makes the session a reservation: the destination connects to the application, and keeps that connection
	// for the HTTP requests that have the same ticket.
	Ticket uint64
}

// Append appends the flags and fields of an open frame. Multiplexed links use the same format.
func (o Open) Append(b []byte) []byte {
	flags := len(b)
	b = append(b, 0)

	if o.Receipt {
		b[flags] |= flagReceipt
	}

	if o.Tentative {
		b[flags] |= flagTentative
	}

	if o.Client.IsValid() {
		b[flags] |= flagClient
		b = appendAddress(b, o.Client)
	}

	if o.Dialed.IsValid() {
		b[flags] |= flagDialed
		b = appendAddress(b, o.Dialed.Addr())
		b = binary.BigEndian.AppendUint16(b, o.Dialed.Port())
	}

	if o.Ticket != 0 {
		b[flags] |= flagTicket
		b = binary.BigEndian.AppendUint64(b, o.Ticket)
	}

	return b
}

func appendAddress(b []byte, address netip.Addr) []byte {
	wide := address.As16()

	return append(b, wide[:]...)
}

func parseAddress(b []byte) netip.Addr {
	return netip.AddrFrom16([net.IPv6len]byte(b)).Unmap()
}

// ParseOpen parses what Open.Append appends, up to the first truncated field. b must not be empty.
func ParseOpen(b []byte) Open {
	flags, fields := b[0], b[1:]
	open := Open{Receipt: flags&flagReceipt != 0, Tentative: flags&flagTentative != 0}

	take := func(flag byte, size int) (field []byte) {
		switch {
		case flags&flag == 0:
		case len(fields) < size:
			fields = nil
		default:
			field, fields = fields[:size], fields[size:]
		}

		return field
	}

	if field := take(flagClient, net.IPv6len); field != nil {
		open.Client = parseAddress(field)
	}

	if field := take(flagDialed, net.IPv6len+portSize); field != nil {
		open.Dialed = netip.AddrPortFrom(parseAddress(field), binary.BigEndian.Uint16(field[net.IPv6len:]))
	}

	if field := take(flagTicket, ticketSize); field != nil {
		open.Ticket = binary.BigEndian.Uint64(field)
	}

	return open
}
