package plan

import (
	"encoding/json"
	"net/netip"

	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy"
)

// Captured is a user or a container whose connections the kernel redirects to a port on loopback.
type Captured struct {
	Source catalog.Name `json:"source"`
	// Network is as for proxy.Listener, and Via has its Via for each family.
	Network string       `json:"network,omitempty"`
	Port    uint16       `json:"port"`
	Via     []netip.Addr `json:"via"`
	// Egress is that of its TCP listeners.
	Egress proxy.CapturedEgress `json:"egress,omitzero"`
}

// Listeners returns its TCP listeners, without source and destinations.
func (c Captured) Listeners() (all []proxy.Listener) {
	for _, via := range c.Via {
		l := proxy.Listener{Kind: proxy.ListenCaptured, Address: join(catalog.DefaultAddress, c.Port), Network: c.Network, Via: via, Egress: c.Egress}
		if via.Is6() {
			l.Address = join("::1", c.Port)
		}
		if l.Name = "captured/" + c.Source.String() + "/" + l.Address; c.Network != "" {
			l.Name += "@" + c.Network
		}
		all = append(all, l)
	}
	return all
}

// captured adds the listeners of all captured callers.
func (b *builder) captured() {
	streams, datagrams := map[catalog.Name][]proxy.Destination{}, map[catalog.Name][]proxy.Destination{}
	for _, c := range b.in.Captured {
		if _, done := streams[c.Source]; !done {
			streams[c.Source] = append(b.destinations(c.Source, false), b.listed(c.Source)...)
			datagrams[c.Source] = b.destinations(c.Source, true)
		}
		for _, l := range c.Listeners() {
			if b.bound[l.Address+"@"+l.Network] != "" {
				continue // by a new upstream; the caller is about to get another port
			}
			l.Source, l.Destinations = b.identity(c.Source), streams[c.Source]
			b.listeners[l.Name] = l
			if b.bound[l.Address+"@"+l.Network+"/udp"] == "" {
				l.Name, l.Kind, l.Destinations = l.Name+"/udp", proxy.ListenCapturedDatagram, datagrams[c.Source]
				l.Egress = proxy.CapturedEgress{}
				b.listeners[l.Name] = l
			}
		}
	}
}

// listed returns the instances that a source can call at their own addresses.
func (b *builder) listed(source catalog.Name) (all []proxy.Destination) {
	if b.in.Listing == nil {
		return nil
	}
	for _, service := range b.known(source) {
		for _, p := range b.in.Listing.ByService[service] {
			all = append(all, proxy.Destination{
				Cluster: b.instance(source, p), Addresses: []netip.Addr{p.Address.Addr()}, Ports: []uint16{p.Address.Port()}, Instance: true,
			})
		}
	}
	return all
}

// instance adds a cluster of one instance, whatever its health, and without the service's route.
// A client that has chosen the primary of a database must not get a replica.
func (b *builder) instance(source catalog.Name, p view.ListedPort) string {
	whole := b.clusters[b.cluster(source, p.Service, catalog.Upstream{Port: p.Port})]
	c := proxy.Cluster{
		Name: whole.Name + "@" + p.Node + "/" + p.ID, Service: whole.Service, Port: whole.Port, Protocol: whole.Protocol, Upgrade: whole.Upgrade,
		Denied: whole.Denied, Observed: whole.Observed, Limits: whole.Limits,
		Traffic: traffic.Plan{Settings: traffic.Settings{Timeouts: whole.Traffic.Settings.Timeouts, Retry: whole.Traffic.Settings.Retry}},
	}
	var e catalog.Endpoint
	data, _ := b.in.View.Get(view.Upstream(source, p.Service), "instance/"+p.Node+"/"+p.ID)
	if c.Denied == "" && json.Unmarshal(data, &e.Instance) == nil && e.Instance.Validate() == nil {
		if ep, ok := endpoint(e, p.Port); ok {
			c.Endpoints = []proxy.Endpoint{ep}
		}
	}
	b.clusters[c.Name] = c
	return c.Name
}
