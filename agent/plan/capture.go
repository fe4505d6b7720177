package plan

import (
	"net/netip"
	"slices"
	"strings"

	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy"
)

// Captured is a user or a container whose connections the kernel redirects to a port on loopback.
type Captured struct {
	Source catalog.Name `json:"source"`
	// Network is as in proxy.Listener. Via contains the listener's Via for each address family.
	Network string       `json:"network,omitempty"`
	Port    uint16       `json:"port"`
	Via     []netip.Addr `json:"via"`
	// Egress is the egress configuration of the caller's TCP listeners.
	Egress proxy.CapturedEgress `json:"egress,omitzero"`
}

// Listeners returns the caller's TCP listeners, without their source and destinations.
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

// IsCapturedIn reports whether name identifies a captured TCP listener in a network.
func IsCapturedIn(name, network string) bool {
	_, in, _ := strings.Cut(name, "@")

	return strings.HasPrefix(name, "captured/") && in == network
}

// captured adds the listeners of all captured callers.
func (b *builder) captured() {
	streams, datagrams := map[catalog.Name][]proxy.Destination{}, map[catalog.Name][]proxy.Destination{}
	for _, c := range b.in.Captured {
		if _, done := streams[c.Source]; !done {
			streams[c.Source] = append(b.destinations(c.Source, false), b.listed(c.Source)...)
			streams[c.Source] = withAdopted(b, c.Source, streams[c.Source])
			datagrams[c.Source] = b.destinations(c.Source, true)
		}
		for _, l := range c.Listeners() {
			if b.bound[l.Address+"@"+l.Network] != "" {
				continue // taken by a new upstream; the caller is about to get another port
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
	known, done := b.known(source), map[netip.AddrPort]bool{}
	for _, service := range known {
		listed, _ := memo(b, "listed", service, readListed)
		for _, at := range listed {
			a := at.Address
			if done[a] {
				continue
			}
			done[a] = true
			if cluster := b.atAddress(source, at, known); cluster != "" {
				all = append(all, proxy.Destination{Cluster: cluster, Addresses: []netip.Addr{a.Addr()}, Ports: []uint16{a.Port()}, Instance: true})
			}
		}
	}
	return all
}

// readListed returns the addresses of a service's instances.
func readListed(b *builder, service catalog.Name) (all []view.ListedAddress) {
	listing := b.view.Listing()
	if listing == nil {
		return nil
	}

	for _, address := range listing.ByService[service] {
		all = append(all, listing.ByAddress[address])
	}

	return all
}

// atAddress adds the cluster that a source reaches at an address, which is the instance that its intentions
// allow, and returns its name. It returns "" if that depends on a service that the host is not subscribed to.
// The proxy then holds the next call and has the agent subscribe to all candidates.
func (b *builder) atAddress(source catalog.Name, at view.ListedAddress, known []catalog.Name) string {
	if at.Conflict != "" {
		return b.refusedAt(source, at, at.Conflict)
	}
	var allowed []view.ListedPort
	complete := true
	for _, p := range at.Candidates {
		if _, ok := slices.BinarySearchFunc(known, p.Service, catalog.Name.Compare); !ok {
			complete = false
		} else if b.serviceCluster(source, p).Denied == "" {
			allowed = append(allowed, p)
		}
	}
	switch {
	case len(allowed) > 0 && view.OneApplication(at.Candidates):
		return b.instance(source, allowed[0])
	case !complete:
		return ""
	case len(allowed) == 0:
		return b.instance(source, at.Candidates[0]) // denied, with the intention's reason
	case view.OneApplication(allowed):
		return b.instance(source, allowed[0])
	default: // a guess could send writes to the wrong database
		return b.refusedAt(source, at, "several applications share the address "+at.Address.String()+": call the service by name")
	}
}

// serviceCluster adds and returns the cluster that contains all instances of a port's service.
func (b *builder) serviceCluster(source catalog.Name, p view.ListedPort) proxy.Cluster {
	return b.clusters[b.cluster(source, p.Service, catalog.Upstream{Port: p.Port})]
}

// refusedAt adds a cluster that denies the calls to an address.
func (b *builder) refusedAt(source catalog.Name, at view.ListedAddress, why string) string {
	whole := b.serviceCluster(source, at.Candidates[0])
	c := proxy.Cluster{Name: whole.Name + "@" + at.Address.String(), Service: whole.Service, Port: whole.Port, Protocol: whole.Protocol, Denied: why}
	b.clusters[c.Name] = c
	return c.Name
}

// instance adds a cluster for a single instance, ignoring its health and the service's route. A client
// that has chosen a database's primary must not be sent to a replica.
func (b *builder) instance(source catalog.Name, p view.ListedPort) string {
	whole := b.serviceCluster(source, p)
	c := proxy.Cluster{
		Name: whole.Name + "@" + p.Node + "/" + p.ID, Service: whole.Service, Port: whole.Port, Protocol: whole.Protocol, Upgrade: whole.Upgrade,
		Denied: whole.Denied, Observed: whole.Observed, Limits: whole.Limits,
		NoMultiplex: whole.NoMultiplex, MultiplexSessions: whole.MultiplexSessions,
		Traffic: traffic.Plan{Settings: traffic.Settings{Timeouts: whole.Traffic.Settings.Timeouts, Retry: whole.Traffic.Settings.Retry}},
	}
	c.Traffic.Unrouted = hasRuleLimits(whole.Traffic)
	r := records{view: b.view, topic: view.Upstream(source, p.Service)}
	spec := b.view.instance(r, p.Node, p.ID)
	if c.Denied == "" && spec.err == nil {
		port, _ := b.specs(r).Service.Port(p.Port)
		if ep, ok := memberEndpoint(*spec.instance, catalog.ServicePort{Name: p.Port, Protocol: whole.Protocol, Was: port.Was}); ok {
			c.Endpoints = []proxy.Endpoint{ep}
		}
	}
	b.clusters[c.Name] = c
	return c.Name
}
