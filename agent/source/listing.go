package source

import (
	"cmp"
	"net"
	"net/netip"
	"slices"
	"strconv"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
)

// PortKey returns a port's key in Service.Published, such as "8080/tcp".
func PortKey(port uint16, protocol catalog.Protocol) string {
	if protocol == catalog.ProtocolUDP {
		return strconv.Itoa(int(port)) + "/udp"
	}
	return strconv.Itoa(int(port)) + "/tcp"
}

// Listed returns the service's listing on a node whose proxy listens at meshAddress.
func (s Service) Listed(meshAddress string) catalog.Listing {
	l, d := s.Listing, s.Definition.WithDefaults()
	if s.Maintenance != "" {
		l = consul.WithMaintenance(l, s.Maintenance)
	}
	node, _, _ := net.SplitHostPort(meshAddress)
	if d.External != "" || node == "" {
		return l
	}
	ports := map[string]string{}
	for _, p := range d.Ports {
		at := s.respondsAt(d.Address, p, node)
		if (catalog.Listing{Ports: map[string]string{p.Name: at}}).Validate() != nil {
			at = "" // a job's malformed address must not keep its instance out of the mesh
		}
		if at != net.JoinHostPort(node, strconv.Itoa(int(p.Port))) {
			ports[p.Name], l.Ports = at, ports
		}
	}
	return l
}

// respondsAt returns the host:port at which a port responds without a proxy, or "". address is where the proxy connects to it.
func (s Service) respondsAt(address string, p catalog.DefinitionPort, node string) string {
	loopback := p.Protocol != catalog.ProtocolUDP && slices.Contains(s.Loopback, p.Port)
	if host, port, err := net.SplitHostPort(s.Published[PortKey(p.Port, p.Protocol)]); err == nil && !loopback {
		if ip, _ := netip.ParseAddr(host); ip.IsUnspecified() {
			host = node
		}
		return net.JoinHostPort(cmp.Or(host, node), port)
	}
	switch ip, _ := netip.ParseAddr(address); {
	case s.Network.Name() != "" || ip.Zone() != "":
		return ""
	case ip.IsLoopback() && !loopback:
		address = node
	}
	return net.JoinHostPort(address, strconv.Itoa(int(p.Port)))
}
