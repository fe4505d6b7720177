package directcall

import (
	"net/netip"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/server/client"
)

// Mobility is what discovery shows about whether an adopted address moves between hosts.
type Mobility int

const (
	// Immobile means that callers couldn't follow the address to another host.
	Immobile Mobility = iota
	// MayFloat means that other instances have secondary addresses too, as they do on a second network.
	MayFloat
	// LikelyFloats means that the address has moved, or that its holder is the only instance with a secondary address.
	LikelyFloats
)

// MobilityOf classifies an adopted address. fixed reports whether a node lists or advertises an IP address.
func MobilityOf(
	workloads []client.DiscoveredWorkload, service catalog.Name, entry catalog.AdoptedAddress, fixed func(netip.Addr) bool,
) Mobility {
	address, _ := netip.ParseAddrPort(entry.Address) // it was validated
	secondary := func(other netip.AddrPort) bool {
		ip := other.Addr()
		return ip.IsGlobalUnicast() && ip.Is4() == address.Addr().Is4() && !fixed(ip)
	}

	nodes, withSecondary := map[string]bool{}, map[string]bool{}
	holder := ""

	for _, workload := range workloads {
		if workload.Service != service || !workload.Adoptable {
			continue
		}

		for _, port := range workload.Ports {
			if slices.Contains(port.Shared, address) {
				return Immobile
			}
			if port.Port == address.Port() && !port.UDP {
				nodes[workload.Node] = true
			}
			if slices.Contains(port.Addresses, address) {
				holder = workload.Node
			}
			if slices.ContainsFunc(port.Addresses, secondary) {
				withSecondary[workload.Node] = true
			}
		}
	}

	switch {
	case !secondary(address), holder == "", len(nodes) < 2, len(nodes) > proxy.MaxGroupInstances:
		return Immobile
	case holder != entry.Node, len(withSecondary) == 1:
		return LikelyFloats
	default:
		return MayFloat
	}
}
