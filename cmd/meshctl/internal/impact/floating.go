package impact

import (
	"net/netip"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/server/client"
)

// HasStandby reports whether exactly one host of a service has an address, and callers could follow it to another.
// Discovery also lists the addresses that nodes list or advertise, which never float, so rule those out first.
func HasStandby(workloads []client.DiscoveredWorkload, service catalog.Name, address netip.AddrPort) bool {
	nodes := map[string]bool{}
	held := false

	for _, workload := range workloads {
		if workload.Service != service || !workload.Adoptable {
			continue
		}

		for _, port := range workload.Ports {
			if slices.Contains(port.Shared, address) {
				return false
			}

			if port.Port == address.Port() && !port.UDP {
				nodes[workload.Node] = true
				held = held || slices.Contains(port.Addresses, address)
			}
		}
	}

	return held && len(nodes) > 1 && len(nodes) <= proxy.MaxGroupInstances
}
