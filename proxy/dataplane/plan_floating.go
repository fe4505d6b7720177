package dataplane

import (
	"net/netip"

	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/internal/floating"
)

// floatingAddress is an adopted address that can move between instances. It is immutable.
type floatingAddress struct {
	group    floating.Key
	recorded floating.Instance // zero if it isn't registered
	declared bool              // the adoption records that it floats
	// clusters has the name of the cluster for each instance that could hold the address.
	clusters map[floating.Instance]string
}

// floatingAddresses returns the addresses of a listener that belong to a group. Its destinations' clusters must exist.
func floatingAddresses(l proxy.Listener, s *snapshot) map[netip.AddrPort]*floatingAddress {
	groups := map[string]map[floating.Instance]string{}
	addresses := map[netip.AddrPort]*floatingAddress{}

	for _, to := range l.Destinations {
		if to.Group == "" {
			continue
		}

		if groups[to.Group] == nil {
			groups[to.Group] = map[floating.Instance]string{}
		}

		cluster := s.clusterSpec(to.Cluster)

		var instance floating.Instance
		if len(cluster.Endpoints) > 0 {
			instance = floating.Instance{Node: cluster.Endpoints[0].Node, ID: cluster.Endpoints[0].Instance}
			groups[to.Group][instance] = cluster.Name
		}

		for _, ip := range to.Addresses {
			for _, port := range to.Ports {
				key := floating.Key{Source: l.Source, Service: cluster.Service, PortName: cluster.Port, Port: port}
				addresses[netip.AddrPortFrom(ip, port)] = &floatingAddress{
					group: key, recorded: instance, declared: to.Floating, clusters: groups[to.Group],
				}
			}
		}
	}

	return addresses
}

// floatingGroups returns the groups of all listeners.
func (s *snapshot) floatingGroups() map[floating.Key]floating.Group {
	groups := map[floating.Key]floating.Group{}

	for _, d := range s.directories {
		for address, f := range d.floating {
			group, ok := groups[f.group]
			if !ok {
				group.Recorded = map[netip.Addr]floating.Instance{}
				group.Floating = map[netip.Addr]bool{}
				for instance := range f.clusters {
					group.Instances = append(group.Instances, instance)
				}
			}

			group.Recorded[address.Addr()] = f.recorded
			group.Floating[address.Addr()] = f.declared
			groups[f.group] = group
		}
	}

	return groups
}

// candidateEndpoint returns the mesh endpoint of an instance that could hold a group's addresses.
func (s *snapshot) candidateEndpoint(group floating.Key, instance floating.Instance) (proxy.Endpoint, bool) {
	for _, d := range s.directories {
		for _, f := range d.floating {
			if cluster := s.clusterSpec(f.clusters[instance]); f.group == group && cluster != nil && len(cluster.Endpoints) > 0 {
				return cluster.Endpoints[0], true
			}
		}
	}

	return proxy.Endpoint{}, false
}

// keyAt returns the key of snapshot.upstreams for the connections to an address that stay with one instance. It leads nowhere if
// that instance has left the plan. It is empty if they follow the address's own route instead.
func (d *directory) keyAt(listener string, address netip.AddrPort, instance floating.Instance) string {
	if d == nil || d.floating[address] == nil || instance == (floating.Instance{}) {
		return ""
	}

	return destinationKey(listener, d.floating[address].clusters[instance])
}
