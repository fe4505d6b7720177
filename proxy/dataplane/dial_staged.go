package dataplane

import (
	"context"
	"net"
	"net/netip"
	"slices"

	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/http1"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/l7"
)

// This file chooses the address that an application with an adoption stage sees. See ADR 0083.

// Placeholders replace an address that the application can't or mustn't see. No access rule is likely to allow them.
var (
	placeholderIPv4 = netip.MustParseAddr("192.0.0.8") // the dummy address of RFC 7600
	placeholderIPv6 = netip.MustParseAddr("100::1")    // in the discard prefix of RFC 6666
	// placeholderLocal is the only one that works without the kernel's rules.
	placeholderLocal = netip.MustParseAddr("127.0.0.8")
)

// origin describes where an inbound call came from.
type origin struct {
	// remote and local are the two ends of the mesh connection.
	remote, local netip.Addr
	// relayed is the address that an ingress gateway claims for its client. It is zero for other callers.
	relayed netip.Addr
}

// trustedAddress returns the caller's address. designated is set if the caller may relay its clients' addresses.
func (o origin) trustedAddress(designated bool) netip.Addr {
	switch {
	case !designated || !o.relayed.IsValid() || o.relayed.IsLoopback():
		return o.remote
	case o.relayed.IsGlobalUnicast():
		return o.relayed
	default:
		return placeholderIPv4
	}
}

// appSource is the source of a connection to an application. Only calls with equal values may share a connection.
type appSource struct {
	// caller is the real address, and shown is the one that the application sees.
	caller, shown netip.Addr
	// swapped is set if the connection needs the kernel's rules.
	swapped bool
}

// stagedPort is an application's port to which an adoption stage applies. The zero value stands for any other port.
type stagedPort struct {
	address netip.AddrPort
	canSwap bool
}

func newStagedPort(in proxy.Inbound, swappedPorts []string) stagedPort {
	// An application that expects a PROXY header usually accepts it only from localhost.
	if !in.Staged || in.ProxyProtocol || in.Network != "" || in.Outside != nil {
		return stagedPort{}
	}

	address, err := netip.ParseAddrPort(in.Local)
	if err != nil || !address.Addr().IsLoopback() {
		return stagedPort{}
	}

	return stagedPort{
		address: netip.AddrPortFrom(address.Addr().Unmap().WithZone(""), address.Port()),
		canSwap: in.PreserveCallerAddress || slices.Contains(swappedPorts, in.Local), // the setting allows no fallback
	}
}

// source chooses the source address for a call.
func (p stagedPort) source(from origin, designated bool) appSource {
	app := p.address.Addr()
	caller := from.trustedAddress(designated)

	shown := caller
	if !p.canSwap {
		shown = from.local
	}

	// A gateway's clients aren't local, even if the gateway is.
	isLocalhost := caller.IsLoopback() && !from.relayed.IsValid()
	usable := shown.IsValid() && shown.Is4() == app.Is4() && (isLocalhost || !shown.IsLoopback())
	if !usable {
		shown = p.placeholder()
	}

	return appSource{caller: caller, shown: shown, swapped: shown != from.local && !shown.IsLoopback()}
}

func (p stagedPort) placeholder() netip.Addr {
	isIPv4 := p.address.Addr().Is4()

	switch {
	case p.canSwap && isIPv4:
		return placeholderIPv4
	case p.canSwap:
		return placeholderIPv6
	case isIPv4:
		return placeholderLocal
	default:
		return netip.IPv6Loopback() // IPv6 has no other loopback address
	}
}

// isRelay reports whether c comes from a gateway that may relay its clients' addresses to the port.
func isRelay(c *connection, in *inboundRoute) bool {
	return slices.Contains(in.AddressRelays, c.source)
}

// proxyHeaderSource returns the source address for the PROXY header of a session that arrived on link.
func proxyHeaderSource(c *connection, in *inboundRoute, socket net.Conn) netip.AddrPort {
	return netip.AddrPortFrom(c.origin.trustedAddress(isRelay(c, in)), addrPort(socket.RemoteAddr()).Port())
}

// stagedPools returns the connections for the caller of a request to a staged port.
func stagedPools(r *request) *pools {
	c, callers := r.conn, r.in.app.callers

	from := c.origin
	if len(r.ex.Mesh.Client) > 0 {
		from.relayed = parseRelayed(r.ex.Mesh.Client)
	}

	source := callers.port.source(from, isRelay(c, r.in))
	if source.swapped {
		noteSwap(c, r.in, r)
	}

	return callers.get(source, r.routing.now)
}

// parseRelayed parses the value of l7.FieldClient.
func parseRelayed(value []byte) netip.Addr {
	address, err := netip.ParseAddr(view(value))
	if err != nil || address.Zone() != "" {
		return placeholderIPv4
	}

	return address.Unmap()
}

// relayClient adds a gateway client's address to a request. The client's own mesh headers are already gone.
func relayClient(head *l7.Head, address []byte) {
	if len(address) > 0 {
		head.Fields = append(head.Fields, http1.Field{Name: bytesOf(l7.FieldClient), Value: address, ID: http1.MeshHeader})
	}
}

// withRelayedClient makes the session that is opened with the returned context relay the address of a gateway's client.
func withRelayedClient(ctx context.Context, in *ingressConn) context.Context {
	client := in.socket
	if in.site.SendProxyProtocol {
		client = netip.IPv6Loopback() // the application must see the gateway, in order to trust its PROXY header
	}

	return link.WithClient(ctx, client)
}
