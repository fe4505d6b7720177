package adopt

import (
	"cmp"
	"net/netip"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/server/client"
)

// isOrphaned reports whether the instance that an address records is known to be gone. Calls follow an address by themselves, so its
// entry changes only then: callers that don't redirect the address yet need an instance's consent to start.
func (s *step) isOrphaned(m *mesh, listed catalog.AdoptedAddress) bool {
	if _, exists := m.nodes[listed.Node]; exists && m.host(listed.Node).Unknown != "" {
		return false
	}

	return !slices.ContainsFunc(m.workloadsOf(s.Service), func(workload client.DiscoveredWorkload) bool {
		return workload.Node == listed.Node && workload.Instance == cmp.Or(listed.Instance, s.Service.Name)
	})
}

// replaceAddress gives an orphaned address to the instance that has it now.
func (s *step) replaceAddress(m *mesh, orphaned, current catalog.AdoptedAddress, ip netip.Addr) {
	if node, shared := recordedNode(m, ip, s.Service); shared && node != current.Node {
		s.warnf("Node %s has %s, but several adoptions record node %s, which no longer runs the instance: change them together",
			current.Node, current.Address, node)

		return
	}

	s.Addresses = append(s.Addresses, current)
	s.after.Addresses = slices.Clone(s.after.Addresses)
	s.after.Addresses[slices.Index(s.after.Addresses, orphaned)] = current
}

// recordedNode returns the node that the adoptions of all services but one record for an IP address.
func recordedNode(m *mesh, ip netip.Addr, except catalog.Name) (node string, ok bool) {
	for service, adoption := range m.adoptions {
		for _, entry := range adoption.value.Addresses {
			if address, err := netip.ParseAddrPort(entry.Address); err == nil && address.Addr() == ip && service != except {
				return entry.Node, true
			}
		}
	}

	return "", false
}

// onRecordedNode returns a new address with the node that adoptions already record for its IP address, because the servers allow only
// one. That differs from the node that has it after a move.
func (s *step) onRecordedNode(m *mesh, entry catalog.AdoptedAddress, ip netip.Addr) catalog.AdoptedAddress {
	node, ok := recordedNode(m, ip, catalog.Name{})
	if !ok || node == entry.Node {
		return entry
	}

	for _, workload := range m.workloadsOf(s.Service) {
		if workload.Node == node && workload.Adoptable {
			return s.addressOf(workload, entry.Port, entry.Address)
		}
	}

	return entry
}

func (s *step) addressOf(workload client.DiscoveredWorkload, port, address string) catalog.AdoptedAddress {
	entry := catalog.AdoptedAddress{Address: address, Node: workload.Node, Port: port}
	if workload.Instance != s.Service.Name {
		entry.Instance = workload.Instance
	}

	return entry
}

// reviewFloating warns about the addresses that could move, if the service is too large for its callers to follow them.
func (s *step) reviewFloating(m *mesh) {
	accepted := filter(m.workloadsOf(s.Service), func(workload client.DiscoveredWorkload) bool { return workload.Adoptable })
	if s.backward() || len(accepted) <= proxy.MaxGroupInstances {
		return
	}

	var movable []string

	for _, entry := range s.after.Addresses {
		address, _ := netip.ParseAddrPort(entry.Address) // it was validated
		advertises := func(instance stored[catalog.Instance]) bool { return instance.value.Advertises(address.Addr()) }

		if !slices.ContainsFunc(m.instances[s.Service], advertises) {
			movable = append(movable, entry.Address)
		}
	}

	if len(movable) > 0 {
		s.warnf("%s has more than %d instances, so calls won't follow these addresses if they move to another host: %s",
			s.Service.Short(), proxy.MaxGroupInstances, summarize(movable))
	}
}

// reviewShared reports the addresses that are on several hosts at once, as when a provider routes a failover address.
func (s *step) reviewShared(m *mesh) {
	if s.backward() {
		return
	}

	shared := map[netip.Addr]bool{}

	for _, workload := range m.workloadsOf(s.Service) {
		for _, port := range workload.Ports {
			for _, address := range port.Shared {
				shared[address.Addr()] = true
			}
		}
	}

	for ip := range shared {
		effect := "It is not adopted, so its calls stay direct, and fail once the port is closed"
		if s.after.HasIP(ip) {
			effect = "Its calls stay on the recorded instance, even after a failover"
		}

		s.noticef("meshd can't follow %s: several hosts have it at once, and only the network knows which is active. %s",
			ip, effect)
	}
}
