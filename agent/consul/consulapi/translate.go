package consulapi

import (
	"cmp"
	"fmt"
	"maps"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"strings"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
)

// Consul's limits for a service's metadata.
const maxMetaPairs, maxMetaKey, maxMetaValue = 64, 128, 512

// readRegistration converts a request. The definition gets what the mesh can use, and the echo gets everything.
func readRegistration(o consul.Object, namespace string) registration {
	r := registration{Service: consul.ReadRegisteredService(o, func(own, name string) catalog.Name { return consul.Name(cmp.Or(own, namespace), name) })}
	d := &r.Definition
	r.KeepsDatacenters = true
	r.Echo = readEcho(o, r.Service)
	r.SidecarTags = o.Object("Connect").Object("SidecarService").Texts("Tags")
	// The mesh reads these keys from registrations and from imported service files alike.
	markers := map[string]string{consul.MetaID: r.ID, consul.MetaAddress: r.Address}
	if r.ServedName() != d.Name {
		markers[consul.MetaName] = r.ServedName()
	}
	if r.Destination != "" {
		markers[consul.MetaApplication] = r.Name
	}
	if r.Native {
		markers[consul.MetaNative] = "true"
	}
	maps.DeleteFunc(markers, func(_, value string) bool { return value == "" })
	maps.DeleteFunc(d.Meta, func(key, _ string) bool { return strings.HasPrefix(key, consul.MetaPrefix) })
	if o.Err() == nil {
		d.Tags, d.Meta = consul.FitTags(d.Tags), consul.FitMeta(d.Meta, markers)
	}
	if r.Echo.Kind != api.ServiceKindTypical {
		r.Unserved = append(r.Unserved, fmt.Sprintf("meshd does not configure a proxy of kind %.40q: use Connect.SidecarService, or one of meshd's gateways", r.Echo.Kind))
	}
	d.Upstreams = slices.DeleteFunc(d.Upstreams, func(u catalog.Upstream) bool {
		// A token grants no access to the host's files or network.
		ip, _ := netip.ParseAddr(cmp.Or(u.LocalAddress, catalog.DefaultAddress))
		closed := u.LocalSocket != "" || !ip.IsLoopback() || u.LocalPort < 1024
		if closed {
			r.Unserved = append(r.Unserved, fmt.Sprintf("its upstream %s is not open: "+
				"use a loopback address and a LocalBindPort of 1024 or higher, or define the upstream in a file in services.d", u.Service))
		}
		return closed
	})
	return r
}

// readEcho returns a registration as Consul would list it.
func readEcho(o consul.Object, s consul.Service) api.AgentService {
	e := api.AgentService{
		Kind: api.ServiceKind(o.Text("Kind")), ID: s.ID, Service: s.Name, Namespace: s.Definition.Namespace, Address: s.Address, Port: o.Integer("Port"),
		SocketPath: o.Text("SocketPath"), Tags: append([]string{}, o.Texts("Tags")...), Meta: maps.Collect(maps.All(s.Definition.Meta)),
		EnableTagOverride: o.Bool("EnableTagOverride"), Weights: api.AgentWeights{Passing: 1, Warning: 1},
	}
	for key, value := range e.Meta {
		if len(e.Meta) > maxMetaPairs || key == "" || len(key) > maxMetaKey || len(value) > maxMetaValue {
			o.Fail("Meta", "must have at most %d pairs, with keys of 1 to %d bytes and values of at most %d bytes", maxMetaPairs, maxMetaKey, maxMetaValue)
			break
		}
	}
	if weights := o.Object("Weights"); weights.Exists() {
		e.Weights = api.AgentWeights{Passing: weights.Int("Passing"), Warning: weights.Int("Warning")}
	}
	e.TaggedAddresses = taggedByFamily(s.Address, api.ServiceAddress{Address: s.Address, Port: e.Port})
	tagged := o.Object("TaggedAddresses")
	for _, name := range tagged.Keys() {
		one := tagged.Object(name)
		e.TaggedAddresses[name] = api.ServiceAddress{Address: one.Text("Address"), Port: one.Integer("Port")}
	}
	for _, p := range s.Definition.Ports {
		e.Ports = append(e.Ports, api.ServicePort{Name: p.Name, Port: int(p.Port), Default: p.Default})
	}
	if locality := o.Object("Locality"); locality.Exists() {
		e.Locality = &api.Locality{Region: locality.Text("Region"), Zone: locality.Text("Zone")}
	}
	if s.Native {
		e.Connect = &api.AgentServiceConnect{Native: true}
	}
	if e.Kind != api.ServiceKindTypical {
		e.Proxy = &api.AgentServiceConnectProxyConfig{}
		if proxy := o.Object("Proxy"); proxy.Exists() {
			if err := proxy.Decode(e.Proxy); err != nil {
				o.Fail("Proxy", "%v", err)
			}
		}
	}
	return e
}

// listing returns what other agents need to list the registration as it was sent.
func (r *registration) listing() catalog.Listing {
	e := r.Echo
	l := consul.Listed{
		ID: e.ID, Name: e.Service, Kind: e.Kind, Address: e.Address, Port: e.Port, SocketPath: e.SocketPath, Weights: e.Weights, Meta: e.Meta,
		TaggedAddresses: e.TaggedAddresses, EnableTagOverride: e.EnableTagOverride, Native: r.Native, Locality: e.Locality, Proxy: e.Proxy,
		Checks: map[string]consul.ListedCheck{}, Maintenance: r.Maintenance,
		SidecarTags: r.SidecarTags,
	}
	for _, c := range r.Checks {
		l.Checks[c.Check.Name] = c.Listed()
	}
	return l.Listing(r.Definition, e.Tags)
}

// defaultProtocol returns the protocol of a service that nothing defines one for. Consul doesn't know protocols, but if all that is
// checked on the service's port is UDP, waiting for a TCP listener would keep the service critical forever.
func (r *registration) defaultProtocol() catalog.Protocol {
	protocol, own := catalog.ProtocolTCP, strconv.Itoa(r.Echo.Port)
	for _, c := range r.Checks {
		k := c.Runs()
		_, port, _ := k.RequestTarget()
		if port == "" {
			_, port, _ = net.SplitHostPort(k.TCP + k.UDP)
		}
		if port == own && k.UDP == "" {
			return catalog.ProtocolTCP
		} else if port == own {
			protocol = catalog.ProtocolUDP
		}
	}
	return protocol
}
