package discovery

import (
	"net/netip"
	"slices"

	"github.com/meshd/meshd/server/client"
)

// maxPortAddresses limits the addresses that are listed for one port.
const maxPortAddresses = 16

// evidence ranks the reasons to attribute an IP address to a host.
type evidence int

const (
	reported evidence = iota + 1
	advertised
	approved // by an operator
)

// An owner holds the hosts with the strongest claim to an IP address.
type owner struct {
	evidence evidence
	hosts    map[*host]bool
}

// assignAddresses decides which host has each IP address, and flags the hosts whose claims conflict.
func (g *Graph) assignAddresses() {
	g.owners = map[netip.Addr]owner{}

	for _, h := range g.hosts {
		g.claim(h, h.meshAddress.Addr(), advertised)
		for _, ip := range h.report.Addresses {
			g.claim(h, ip, reported)
		}
		for _, ip := range h.spec.IPs() {
			g.claim(h, ip, approved)
		}
	}
	for address, adoption := range g.adopted {
		if h := g.holderOf(address, adoption); h != nil {
			g.claim(h, address.Addr(), approved)
		}
	}

	// Hosts routinely share the addresses of private bridges, such as Docker's. That matters only if other hosts call them.
	called := map[netip.Addr]bool{}
	for _, h := range g.hosts {
		for _, outbound := range h.report.Outbound {
			ip := outbound.Destination.Addr()
			called[ip] = called[ip] || !slices.Contains(h.report.Addresses, ip)
		}
	}

	for _, h := range g.hosts {
		for _, ip := range h.report.Addresses {
			if g.ownerOf(ip) != h && (called[ip] || g.owners[ip].evidence > reported) {
				h.markUnknown(Conflict)
			}
		}
	}
}

func (g *Graph) claim(h *host, ip netip.Addr, strength evidence) {
	if !ip.IsGlobalUnicast() {
		return
	}

	current := g.owners[ip]
	switch {
	case strength > current.evidence:
		g.owners[ip] = owner{strength, map[*host]bool{h: true}}
	case strength == current.evidence:
		current.hosts[h] = true
	}
}

// ownerOf returns the host that has an IP address, or nil if there is none or the address is disputed.
func (g *Graph) ownerOf(ip netip.Addr) *host {
	hosts := g.owners[ip].hosts
	if len(hosts) == 1 {
		for h := range hosts {
			return h
		}
	}
	return nil
}

// hostAt returns the host that an IP address refers to on another host, or nil.
func (g *Graph) hostAt(from *host, ip netip.Addr) *host {
	if ip.IsLoopback() || slices.Contains(from.report.Addresses, ip) {
		return from
	}
	return g.ownerOf(ip)
}

// addPortAddresses lists the addresses at which each port is reached from other hosts, or by other services on its own.
func (g *Graph) addPortAddresses() {
	called := map[netip.AddrPort]bool{}
	for _, call := range g.calls {
		if call.Source.Node != "" && call.Source.Node != call.Destination.Node || isBetweenLocalServices(call) {
			called[call.To] = true
		}
	}

	for _, h := range g.hosts {
		ips := slices.Concat(h.report.Addresses, h.spec.IPs(), []netip.Addr{h.meshAddress.Addr()})
		ips = slices.DeleteFunc(ips, func(ip netip.Addr) bool { return g.ownerOf(ip) != h })
		slices.SortFunc(ips, netip.Addr.Compare)
		ips = slices.Compact(ips)

		for _, workload := range h.workloads {
			for i, port := range workload.Ports {
				if !port.UDP {
					workload.Ports[i].Addresses = g.portAddresses(h, workload.DirectEndpoint, port.Port, ips, called)
				}
			}
		}
	}
}

// portAddresses leaves out a wildcard listener's unused secondary addresses, which may belong to a private bridge.
func (g *Graph) portAddresses(h *host, workload client.DirectEndpoint, port uint16, ips []netip.Addr, called map[netip.AddrPort]bool) []netip.AddrPort {
	bound := map[netip.Addr]bool{}
	for _, listener := range h.listeners[port] {
		bound[listener.Address.Addr()] = true
	}

	var addresses []netip.AddrPort
	for _, ip := range ips {
		address := netip.AddrPortFrom(ip, port)
		wildcard := len(bound) == 0 || bound[netip.IPv6Unspecified()] || bound[netip.IPv4Unspecified()] && ip.Is4()
		reachable := bound[ip] || wildcard && (called[address] || g.owners[ip].evidence > reported)

		if reachable && len(addresses) < maxPortAddresses && h.targetAt(address).endpoint.Service == workload.Service {
			addresses = append(addresses, address)
		}
	}

	return addresses
}
