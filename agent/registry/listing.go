package registry

import (
	"cmp"
	"net"
	"net/netip"
	"strconv"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
)

// listing returns the service's listing, with the ports that don't respond at the node's address under their own number.
func listing(s source.Service, meshAddress string) catalog.Listing {
	l, d := s.Listing, s.Definition.WithDefaults()
	node, _, _ := net.SplitHostPort(meshAddress)
	if d.External != "" || node == "" {
		return l
	}
	l.Ports = map[string]string{}
	for _, p := range d.Ports {
		if s.Network.Name() != "" {
			l.Ports[p.Name] = publishedAt(s.Published[p.Port], node, p.Protocol)
		} else if ip, _ := netip.ParseAddr(d.Address); !ip.IsLoopback() && ip.Zone() == "" && d.Address != node {
			l.Ports[p.Name] = net.JoinHostPort(d.Address, strconv.Itoa(int(p.Port)))
		}
	}
	if len(l.Ports) == 0 {
		l.Ports = nil // so that an empty listing is omitted
	}
	return l
}

// publishedAt returns the host:port at which other hosts reach a published port, or "". Only TCP ports are tracked.
func publishedAt(published, node string, protocol catalog.Protocol) string {
	host, port, err := net.SplitHostPort(published)
	ip, _ := netip.ParseAddr(host)
	switch {
	case err != nil || protocol == catalog.ProtocolUDP || ip.IsLoopback() && host != node:
		return ""
	case ip.IsUnspecified():
		host = node
	}
	return net.JoinHostPort(cmp.Or(host, node), port)
}
