package plan

import (
	"encoding/json"
	"net/netip"
	"slices"

	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/proxy"
)

// httpPort selects a service's default port, so that URLs need no port number.
const httpPort = 80

// known returns, sorted, the services that a source has an upstream for or has been seen calling,
// limited to those whose topics have arrived.
func (b *builder) known(source catalog.Name) (all []catalog.Name) {
	for _, u := range b.in.Uses {
		if u.Source != source || u.Peer != "" {
			continue
		}
		if _, _, exists := b.in.View.Directory().Addresses(u.Destination); exists {
			all = append(all, u.Destination)
		}
	}
	for _, d := range b.in.Definitions {
		for _, u := range d.Upstreams {
			if d.Ref() == source && u.Peer() == "" {
				all = append(all, u.Ref())
			}
		}
	}
	slices.SortFunc(all, catalog.Name.Compare)
	return slices.DeleteFunc(slices.Compact(all), func(n catalog.Name) bool { return !b.in.View.Has(view.Upstream(source, n)) })
}

// knownImports is like known, for the services of peer meshes, as PEER:NAMESPACE/SERVICE.
func (b *builder) knownImports(source catalog.Name) (all []string) {
	add := func(u catalog.Upstream) {
		if _, _, exists := b.in.View.Directory().AddressesIn(u.Peer(), u.Ref()); exists && b.in.View.Has(view.UpstreamOf(source, u)) {
			all = append(all, catalog.WithPeer(u.Peer(), u.Ref().String()))
		}
	}
	for _, u := range b.in.Uses {
		if u.Source == source && u.Peer != "" {
			add(u.Upstream())
		}
	}
	for _, d := range b.in.Definitions {
		for _, u := range d.Upstreams {
			if d.Ref() == source && u.Peer() != "" {
				add(u)
			}
		}
	}
	slices.Sort(all)
	return slices.Compact(all)
}

// destinations returns the TCP or the UDP ports that a source can call by name or by virtual
// address, and adds their clusters.
func (b *builder) destinations(source catalog.Name, datagrams bool) (all []proxy.Destination) {
	for _, service := range b.known(source) {
		all = append(all, b.destinationsOf(source, catalog.Upstream{Service: service.String()}, datagrams)...)
	}
	for _, service := range b.knownImports(source) {
		all = append(all, b.destinationsOf(source, catalog.Upstream{Service: service}, datagrams)...)
	}
	return all
}

// destinationsOf is like destinations, for the service of one upstream.
func (b *builder) destinationsOf(source catalog.Name, u catalog.Upstream, datagrams bool) (all []proxy.Destination) {
	var addresses []netip.Addr
	peer, service := u.Peer(), u.Ref()
	if v4, v6, ok := b.in.View.Directory().AddressesIn(peer, service); ok {
		addresses = []netip.Addr{v4, v6}
	}
	r := records{view: b.in.View, topic: view.UpstreamOf(source, u)}
	ports := slices.DeleteFunc(slices.Clone(b.specs(r).Service.Ports), func(p catalog.ServicePort) bool {
		return (p.Protocol == catalog.ProtocolUDP) != datagrams
	})
	numbers := b.numbers(r, ports)
	if len(ports) == 0 { // no port number matches, so callers fail immediately
		ports = []catalog.ServicePort{{}}
	}
	for _, p := range ports {
		u.Port = p.Name
		all = append(all, proxy.Destination{Cluster: b.cluster(source, service, u), Addresses: addresses, Ports: numbers[p.Name], Instance: peer != "", Peer: peer})
		if peer == "" {
			all = append(all, b.selectedDestinations(source, service, p.Name, numbers[p.Name])...)
		}
	}
	return all
}

// instancePorts returns the ports of all instances of a local or imported service. Parse errors are reported when the clusters are built.
func instancePorts(r records) (all []catalog.InstancePort) {
	for _, e := range new(builder).instances("", r) {
		all = append(all, e.Instance.Ports...)
	}
	var shared peers.Service
	if data, ok := r.get("import"); !ok || json.Unmarshal(data, &shared) != nil {
		return all
	}
	for _, i := range shared.Instances {
		for _, p := range i.Ports {
			if p.Number != 0 {
				all = append(all, catalog.InstancePort{Name: p.Name, Port: p.Number})
			}
		}
	}
	return all
}

// numbers returns the port numbers that select each named port. Only instances have numbers, and they
// may disagree: a number that is used for two ports selects neither, unless both are names for the default port.
func (b *builder) numbers(r records, ports []catalog.ServicePort) map[string][]uint16 {
	var usual string
	for i, p := range ports {
		if i == 0 || p.Default {
			usual = p.Name
		}
	}
	if _, denied := r.get("denied"); len(ports) == 1 || denied {
		return map[string][]uint16{usual: {proxy.AnyPort}}
	}
	names, secondary := map[uint16][]string{}, map[uint16]bool{}
	for _, p := range instancePorts(r) {
		if !slices.ContainsFunc(ports, func(o catalog.ServicePort) bool { return o.Name == p.Name }) {
			continue
		}
		if !slices.Contains(names[p.Port], p.Name) {
			names[p.Port] = append(names[p.Port], p.Name)
		}
		secondary[p.Port] = secondary[p.Port] || !p.Default && !p.Alias
	}
	if names[httpPort] == nil && slices.ContainsFunc(ports, func(p catalog.ServicePort) bool { return p.Default }) {
		names[httpPort] = []string{usual}
	}
	numbers := map[string][]uint16{}
	for number, of := range names {
		if len(of) == 1 {
			numbers[of[0]] = append(numbers[of[0]], number)
		} else if !secondary[number] && slices.Contains(of, usual) {
			numbers[usual] = append(numbers[usual], number)
		}
	}
	for _, list := range numbers {
		slices.Sort(list)
	}
	return numbers
}
