package discovery

import (
	"net/netip"
	"slices"

	"github.com/meshd/meshd/catalog"
)

// holderOf returns the host that an adopted address leads to, or nil. As in the proxies, that is the only host that has both the
// address and an accepted instance, and otherwise the recorded one.
func (g *Graph) holderOf(address netip.AddrPort, adoption adoptedAddress) *host {
	ip, recorded := address.Addr(), g.hosts[adoption.Node]
	if recorded != nil && recorded.meshAddress.Addr() == ip {
		return recorded
	}

	var claimants []*host

	for _, h := range g.hosts {
		if h.hasAccepted(adoption.service, address.Port()) && slices.Contains(h.report.Addresses, ip) {
			claimants = append(claimants, h)
		}
	}

	if len(claimants) == 1 {
		return claimants[0]
	}

	return recorded
}

func (h *host) hasAccepted(service catalog.Name, port uint16) bool {
	return slices.ContainsFunc(h.targets[port], func(t target) bool { return t.endpoint.Service == service && t.stage != "" })
}

// addSharedAddresses lists each port's addresses that several hosts have at once. Private bridges, such as Docker's,
// are shared too, so an address counts only if it is adopted, or a host that lacks it calls it.
func (g *Graph) addSharedAddresses() {
	holders := map[netip.Addr]map[*host]bool{}
	inUse := map[netip.AddrPort]bool{}

	for address := range g.adopted {
		inUse[address] = true
	}

	for _, h := range g.hosts {
		for _, ip := range h.report.Addresses {
			if holders[ip] == nil {
				holders[ip] = map[*host]bool{}
			}
			holders[ip][h] = true
		}

		for _, outbound := range h.report.Outbound {
			if !holders[outbound.Destination.Addr()][h] {
				inUse[outbound.Destination] = true
			}
		}
	}

	for _, h := range g.hosts {
		for _, ip := range h.report.Addresses {
			if len(holders[ip]) > 1 {
				h.addSharedAddress(ip, inUse)
			}
		}
	}
}

func (h *host) addSharedAddress(ip netip.Addr, inUse map[netip.AddrPort]bool) {
	for _, workload := range h.workloads {
		for i := range workload.Ports {
			port := &workload.Ports[i]
			address := netip.AddrPortFrom(ip, port.Port)
			if port.UDP || !inUse[address] || len(port.Shared) == maxPortAddresses {
				continue
			}

			if h.targetAt(address).endpoint.Service == workload.Service {
				port.Shared = append(port.Shared, address)
			}
		}
	}
}
