package appdial

import (
	"net"
	"net/netip"
	"slices"

	"github.com/meshd/meshd/proxy"
)

// This file chooses the addresses of connections to a port whose adoption sets preserve_dialed_address. See agent/capture/DESIGN.md.

// hostNetwork answers questions about this host's addresses.
type hostNetwork interface {
	// has reports whether an address is local. If recent is set, a negative result is at most a moment old.
	has(address netip.Addr, recent bool) bool
	// sourceFor returns the source address of a direct connection to one of the local addresses.
	sourceFor(address netip.Addr) netip.Addr
}

// dialedPort is a stagedPort that is reached at its real addresses.
type dialedPort struct {
	stagedPort
	proxy.DialedAddresses
	host hostNetwork
}

// source chooses both addresses for a call. It reports false if the call goes to the port's defined loopback address.
func (p *dialedPort) source(from Origin, designated bool) (Source, bool) {
	caller := from.TrustedAddress(designated)
	sameHost := caller == from.Remote && (caller.IsLoopback() && !from.ViaIngress() || p.host.has(caller, false))

	destination := p.destination(from, caller, sameHost)
	selector, hasRules := p.Selectors[destination]
	canSwap := hasRules && p.canSwap

	if !destination.IsValid() || p.mustSwap && !canSwap {
		return Source{}, false
	}

	shown := caller

	switch {
	case !canSwap:
		shown = destination
	case sameHost && destination != from.Local:
		shown = p.host.sourceFor(destination)
	case caller.IsLoopback() || caller.Is4() != destination.Is4():
		shown = placeholderFor(destination)
	}

	// Only a connection from an address to itself stays on this host if that address moves away.
	source := Source{caller: caller, shown: shown, app: netip.AddrPortFrom(destination, p.Address.Port())}
	if shown != destination {
		source.Swapped, source.selector = true, selector
	}

	return source, true
}

// destination returns the application's address for a call, or zero if nothing suggests that it has a real one. Remote callers choose
// from.Dialed, or leave it out, so neither may lead to loopback.
func (p *dialedPort) destination(from Origin, caller netip.Addr, sameHost bool) netip.Addr {
	claimed := from.Dialed.Addr()
	honored := from.Dialed.Port() == p.Address.Port() && !claimed.IsLoopback() && slices.Contains(p.Listed, claimed) && p.host.has(claimed, true)

	// Only an address in the caller's family can show the caller, so it is preferred even over the dialed one.
	fits := func(address netip.Addr) bool { return sameHost || address.Is4() == caller.Is4() }
	if honored && fits(claimed) {
		return claimed
	}

	var candidates []netip.Addr
	if honored {
		candidates = append(candidates, claimed)
	}

	candidates = append(candidates, p.Address.Addr())
	if slices.Contains(p.Listed, from.Local) {
		candidates = append(candidates, from.Local)
	}

	candidates = slices.DeleteFunc(append(candidates, p.Listed...), func(address netip.Addr) bool {
		return address.IsLoopback() || !p.host.has(address, false)
	})

	switch fitting := slices.IndexFunc(candidates, fits); {
	case fitting >= 0:
		return candidates[fitting]
	case len(candidates) > 0:
		return candidates[0]
	case !p.Address.Addr().IsLoopback():
		return p.Address.Addr() // the connection fails, unless the address has just arrived
	case (from.Dialed.IsValid() || len(p.Listed) > 0) && from.Local.IsGlobalUnicast():
		return from.Local // the caller's plan is ahead of ours, or the listed addresses are elsewhere
	default:
		return netip.Addr{}
	}
}

func (d *Dialer) has(address netip.Addr, recent bool) bool {
	addresses, _ := d.own.Addresses() // after an error, no address counts as local
	if recent && !slices.Contains(addresses, address) {
		addresses, _ = d.own.Recent()
	}

	return slices.Contains(addresses, address)
}

func (*Dialer) sourceFor(address netip.Addr) netip.Addr {
	const discardPort = 9 // connecting a UDP socket sends nothing

	conn, err := net.DialUDP("udp", nil, net.UDPAddrFromAddrPort(netip.AddrPortFrom(address, discardPort)))
	if err != nil {
		return address
	}
	defer conn.Close() //nolint:errcheck // nothing was written

	local, ok := conn.LocalAddr().(*net.UDPAddr)
	if !ok {
		return address
	}

	return local.AddrPort().Addr().Unmap()
}
