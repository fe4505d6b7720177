package state

import (
	"cmp"
	"iter"
	"net/netip"

	"github.com/meshd/meshd/catalog"
)

// Prefixes of the indexes of nodes by IP address.
const (
	indexListed     = "\x00listed"
	indexAdvertised = "\x00advertised"
)

func listedKeys(name string, n catalog.Node) (keys []string) {
	for _, a := range n.IPs() {
		keys = append(keys, joinPath(indexListed, a.String(), name))
	}
	return keys
}

func advertisedKeys(name string, status catalog.NodeStatus) []string {
	a, err := netip.ParseAddrPort(status.Address)
	if err != nil {
		return nil
	}
	return []string{joinPath(indexAdvertised, a.Addr().String(), name)}
}

// NodesListing yields the nodes that have an IP address in their addresses, by name.
func (s *Snapshot) NodesListing(a netip.Addr) iter.Seq2[string, Record[catalog.Node]] {
	return tableImpl(Nodes).under(s, joinPath(indexListed, a.String())+"/")
}

// NodesAdvertising yields the nodes whose agents advertise an IP address, by name. An agent can
// advertise any address, so this must never decide where traffic goes.
func (s *Snapshot) NodesAdvertising(a netip.Addr) iter.Seq2[string, Record[catalog.NodeStatus]] {
	return tableImpl(NodeStatuses).under(s, joinPath(indexAdvertised, a.String())+"/")
}

// IsVirtual reports whether an IP address is in the ranges of virtual addresses, current or configured.
func (s *Snapshot) IsVirtual(a netip.Addr) bool {
	pool, _ := AddressPools.Get(s, Singleton{})
	wanted, _ := WantedRanges.Get(s, Singleton{})
	return pool.Value.Ranges.Contains(a) || wanted.Value.Contains(a)
}

// CapturedPorts returns the ports of an instance that are captured at the addresses of its node, even while its host is shut down.
// A port counts as TCP unless its instance or service says otherwise, so that a record that can't be read
// opens no route around the mesh.
func (s *Snapshot) CapturedPorts(key catalog.InstanceKey) (all []catalog.InstancePort) {
	node, _ := Nodes.Get(s, key.Node)
	if len(node.Value.Addresses) == 0 || !node.Value.MayRun(key.Service) {
		return nil
	}
	instance, _ := LastRegistered(s, key)
	if instance.Value.External != "" {
		return nil
	}
	service, _ := Services.Get(s, key.Service)
	for _, p := range instance.Value.Ports {
		declared, _ := service.Value.Port(p.Name)
		if !p.Alias && cmp.Or(p.Protocol, declared.Protocol) != catalog.ProtocolUDP {
			all = append(all, p)
		}
	}
	return all
}
