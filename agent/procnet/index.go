package procnet

import "net/netip"

// Index finds sockets by their port.
type Index struct {
	sockets []Socket
	// The sockets on a port form a linked list of 1-based indexes into sockets.
	first map[uint16]int
	next  []int
}

// NewIndex returns an index of sockets. It retains the slice.
func NewIndex(sockets []Socket) Index {
	x := Index{sockets: sockets, first: make(map[uint16]int, len(sockets)), next: make([]int, len(sockets))}
	for i, s := range sockets {
		x.next[i], x.first[s.Address.Port()] = x.first[s.Address.Port()], i+1
	}
	return x
}

// OnlyLoopback reports whether a port has sockets, and all of them are bound to loopback addresses.
func (x Index) OnlyLoopback(port uint16) bool {
	for at := x.first[port]; at != 0; at = x.next[at-1] {
		if !x.sockets[at-1].Address.Addr().IsLoopback() {
			return false
		}
	}
	return x.first[port] != 0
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
