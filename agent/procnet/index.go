package procnet

import "net/netip"

// Index finds sockets by their port.
type Index struct {
	sockets []Socket
	// The sockets of a port form a chain of positions in sockets, counted from 1.
	first map[uint16]int
	next  []int
}

// NewIndex keeps the slice.
func NewIndex(sockets []Socket) Index {
	x := Index{sockets: sockets, first: make(map[uint16]int, len(sockets)), next: make([]int, len(sockets))}
	for i, s := range sockets {
		x.next[i], x.first[s.Address.Port()] = x.first[s.Address.Port()], i+1
	}
	return x
}

// Covers reports whether one of the sockets covers the address.
func (x Index) Covers(address netip.AddrPort) bool {
	for at := x.first[address.Port()]; at != 0; at = x.next[at-1] {
		if x.sockets[at-1].Covers(address) {
			return true
		}
	}
	return false
}
