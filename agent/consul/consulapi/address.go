package consulapi

import (
	"cmp"
	"maps"
	"net/netip"
	"slices"
	"strings"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
)

// A viewer is where a client is, which determines the addresses that work for it.
type viewer struct {
	// node is the agent's node if the client shares the host's loopback interface, and otherwise empty.
	node string
	// captured is as in catalog.Instance.Locate.
	captured bool
}

func (h *Host) viewer(c *call) viewer {
	v := viewer{captured: h.Captured()}
	if client, _ := netip.ParseAddrPort(c.RemoteAddr); client.Addr().IsLoopback() {
		v.node = h.Node
	}
	return v
}

// locate returns where a port responds to the viewer. Capture is the last resort, because it serves only the host's mesh services.
func (v viewer) locate(i *instance, port string) catalog.Location {
	at := i.Locate(port, false)
	node, _ := splitAddress(i.MeshAddress)
	switch ip, _ := netip.ParseAddr(at.Host); {
	case at.Host != "" && (!ip.IsLoopback() || at.Host == node || v.node == i.Node):
		return at
	case v.captured && i.Listing.Captured:
		return i.Locate(port, true)
	}
	return catalog.Location{}
}

// A serviceView converts an instance to a Consul service with the address that clients should use. It returns nil if there is no such address.
type serviceView func(*instance, viewer) *api.AgentService

// direct is the serviceView that lists where the application responds without the mesh. The port is 0 if only the mesh can reach it.
// An address that the application registered itself is listed as it is.
func direct(i *instance, v viewer) *api.AgentService {
	s := located(i, v)
	if len(s.TaggedAddresses) == 0 {
		s.TaggedAddresses = taggedByFamily(s.Address, api.ServiceAddress{Address: s.Address, Port: s.Port})
	}
	return s
}

// taggedByFamily returns the tagged addresses that Consul derives from an IP address. It is empty for a hostname.
func taggedByFamily[T any](address string, value T) map[string]T {
	switch ip, err := netip.ParseAddr(address); {
	case err != nil:
		return map[string]T{}
	case ip.Unmap().Is4():
		return map[string]T{"lan_ipv4": value, "wan_ipv4": value}
	default:
		return map[string]T{"lan_ipv6": value, "wan_ipv6": value}
	}
}

// located returns the instance with the address and ports at which it responds to the viewer.
func located(i *instance, v viewer) *api.AgentService {
	s := asRegistered(i)
	if len(i.Listing.Ports) == 0 || s.Address != "" || s.Port != int(i.port.Port) {
		return s
	}
	at := v.locate(i, i.port.Name)
	if node, _ := splitAddress(i.MeshAddress); at.Host != node {
		s.Address = at.Host
	}
	s.Port = int(at.Port)
	for n, p := range s.Ports {
		s.Ports[n].Port = 0
		if other := v.locate(i, p.Name); other.Host == at.Host { // a service has only one address
			s.Ports[n].Port = int(other.Port)
		}
	}
	return s
}

// asRegistered returns the instance with the address and port that it was registered with, or else with its own ports.
func asRegistered(i *instance) *api.AgentService {
	l := &i.listed
	s := &api.AgentService{
		Kind: l.Kind, ID: i.serviceID(), Service: i.name(), Tags: append([]string{}, i.ListedTags()...), Meta: map[string]string{},
		Address: cmp.Or(l.Address, i.Meta[consul.MetaAddress], i.External), Port: cmp.Or(l.Port, int(i.port.Port)), SocketPath: l.SocketPath,
		TaggedAddresses: l.TaggedAddresses, EnableTagOverride: l.EnableTagOverride, Locality: l.Locality,
		Weights: cmp.Or(l.Weights, api.AgentWeights{Passing: max(1, i.Weight), Warning: max(1, i.Weight)}), CreateIndex: i.created, ModifyIndex: i.modified,
		Proxy: cmp.Or(l.Proxy, &api.AgentServiceConnectProxyConfig{}), Connect: &api.AgentServiceConnect{Native: l.Native || i.Meta[consul.MetaNative] != ""},
	}
	maps.Copy(s.Meta, i.Meta)
	maps.Copy(s.Meta, l.Meta)
	maps.DeleteFunc(s.Meta, func(key, _ string) bool { return strings.HasPrefix(key, consul.MetaPrefix) })
	if i.Namespace != catalog.DefaultNamespace {
		s.Namespace = i.Namespace
	}
	for _, p := range i.Ports {
		if len(i.Ports) > 1 {
			s.Ports = append(s.Ports, api.ServicePort{Name: p.Name, Port: int(p.Port), Default: p.Name == i.port.Name})
		}
	}
	return s
}

// throughMesh is the serviceView that lists the mutual TLS port.
func throughMesh(i *instance, _ viewer) *api.AgentService {
	s := asRegistered(i)
	switch {
	case i.port.Port == 0 || s.Kind != api.ServiceKindTypical:
		return nil
	case s.Connect.Native:
		return s
	}
	s.Proxy = &api.AgentServiceConnectProxyConfig{DestinationServiceName: i.servedName(), DestinationServiceID: s.ID, LocalServicePort: int(i.port.Port)}
	s.Kind, s.ID, s.Service, s.Ports, s.TaggedAddresses = api.ServiceKindConnectProxy, s.ID+"-sidecar-proxy", s.Service+"-sidecar-proxy", nil, nil
	s.Address, s.Port = splitAddress(i.MeshAddress)
	if len(i.listed.SidecarTags) > 0 {
		s.Tags = i.listed.SidecarTags
	}
	s.Meta["mesh-server-name"] = i.port.ServerName
	return s
}

// localInstance returns an instance on this host as a mirror would have it.
func localInstance(spec catalog.Instance) *instance {
	i := &instance{Instance: spec, listed: consul.ListedOf(spec.Listing)}
	if !i.applicationRef().IsZero() {
		i.application = i.Meta[consul.MetaApplication]
	}
	if at := slices.IndexFunc(i.Ports, func(p catalog.InstancePort) bool { return p.Default }); at >= 0 {
		i.port = i.Ports[at]
	}
	return i
}
