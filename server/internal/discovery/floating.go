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
