package procnet

import "net/netip"

// Index finds sockets by their address. Its speed doesn't depend on how many of them share a port.
type Index struct {
	addresses map[netip.AddrPort]bool
	// onlyLoopback has all ports that have a socket.
	onlyLoopback map[uint16]bool
}

// NewIndex returns an index of sockets.
func NewIndex(sockets []Socket) Index {
	x := Index{addresses: make(map[netip.AddrPort]bool, len(sockets)), onlyLoopback: make(map[uint16]bool, len(sockets))}

	for _, s := range sockets {
		address, port := s.Address.Addr().Unmap(), s.Address.Port()
		others, known := x.onlyLoopback[port]

		x.addresses[netip.AddrPortFrom(address, port)] = true
		x.onlyLoopback[port] = address.IsLoopback() && (others || !known)
	}

	return x
}

// OnlyLoopback reports whether a port has sockets, and all of them are bound to loopback addresses.
func (x Index) OnlyLoopback(port uint16) bool { return x.onlyLoopback[port] }

// Covers reports whether one of the sockets covers the address; see Socket.Covers.
func (x Index) Covers(at netip.AddrPort) bool {
	address := at.Addr().Unmap()
	has := func(a netip.Addr) bool { return x.addresses[netip.AddrPortFrom(a, at.Port())] }

	return has(address) || has(netip.IPv6Unspecified()) || address.Is4() && has(netip.IPv4Unspecified())
}
