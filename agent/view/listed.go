package view

import (
	"bytes"
	"cmp"
	"encoding/json"
	"maps"
	"net/netip"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
)

// maxCandidates limits how many services a host subscribes to because of a single call to an address.
const maxCandidates = 16

// Listed is the topic for instances at the addresses listed in their node records.
func Listed() Topic { return Topic{Kind: "listed"} }

// ListedPort is one port of an instance in the Listed topic.
type ListedPort struct {
	catalog.InstanceKey
	Port string
	// Binding is the same for all instances on a node that belong to one application.
	Binding string
}

// ListedAddress is an address and port at which calls are captured.
type ListedAddress struct {
	Address netip.AddrPort
	// Candidates are the possible destinations of a call, sorted. There is at least one.
	Candidates []ListedPort
	// Conflict, if not empty, is why all calls are denied.
	Conflict string
}

// OneApplication reports whether all the ports lead to the same application.
func OneApplication(ports []ListedPort) bool {
	return !slices.ContainsFunc(ports, func(p ListedPort) bool { return p.Binding != ports[0].Binding })
}

// Listing is the immutable content of the Listed topic. It includes ambiguous addresses, because calls to an omitted address
// would bypass the mesh.
type Listing struct {
	// Addresses are sorted, and so are the lists of ByService.
	Addresses []netip.AddrPort
	ByAddress map[netip.AddrPort]ListedAddress
	ByService map[catalog.Name][]netip.AddrPort

	items  map[string][]byte
	claims map[netip.Addr][]claim
}

// claim is one mention of an IP address in an item. The port of address is zero if the item is a node's.
type claim struct {
	key     string
	address netip.AddrPort
	port    ListedPort
}

// Listing returns the content of the Listed topic. It parses only the items that have changed since before, which may be nil.
func (s *Snapshot) Listing(before *Listing) *Listing {
	if before == nil {
		before = &Listing{
			ByAddress: map[netip.AddrPort]ListedAddress{}, ByService: map[catalog.Name][]netip.AddrPort{}, claims: map[netip.Addr][]claim{},
		}
	}

	items := s.topics.get(Listed()).items
	if sameMap(items, before.items) {
		return before
	}

	changed := map[string]bool{}
	affected := map[netip.Addr][]claim{}

	for key := range differingKeys(before.items, items, bytes.Equal) {
		changed[key] = true

		for _, c := range readClaims(key, before.items[key]) {
			affected[c.address.Addr()] = nil
		}
	}

	for key := range changed {
		for _, c := range readClaims(key, items[key]) {
			affected[c.address.Addr()] = append(affected[c.address.Addr()], c)
		}
	}

	for ip := range affected {
		for _, c := range before.claims[ip] {
			if !changed[c.key] {
				affected[ip] = append(affected[ip], c)
			}
		}
	}

	next := before.withClaims(affected)
	next.items = items

	return next
}

// withClaims returns a copy of the listing in which the claims to some IP addresses are replaced.
func (l *Listing) withClaims(affected map[netip.Addr][]claim) *Listing {
	next := &Listing{ByAddress: maps.Clone(l.ByAddress), ByService: maps.Clone(l.ByService), claims: maps.Clone(l.claims)}
	services := map[catalog.Name][]netip.AddrPort{}

	for ip := range affected {
		delete(next.claims, ip)

		for _, c := range l.claims[ip] {
			delete(next.ByAddress, c.address)
			services[c.port.Service] = nil
		}
	}

	for ip, claims := range affected {
		if len(claims) > 0 {
			next.claims[ip] = claims
		}

		for _, listed := range resolveClaims(claims) {
			next.Addresses = append(next.Addresses, listed.Address)
			next.ByAddress[listed.Address] = listed

			for _, p := range listed.Candidates {
				services[p.Service] = append(services[p.Service], listed.Address)
			}
		}
	}

	next.Addresses = replaceAddresses(l.Addresses, affected, next.Addresses)

	for service, added := range services {
		next.ByService[service] = replaceAddresses(l.ByService[service], affected, added)
		if len(next.ByService[service]) == 0 {
			delete(next.ByService, service)
		}
	}

	return next
}

// replaceAddresses returns a copy of a sorted list with added instead of the entries at the affected IP addresses.
func replaceAddresses(list []netip.AddrPort, affected map[netip.Addr][]claim, added []netip.AddrPort) (merged []netip.AddrPort) {
	slices.SortFunc(added, netip.AddrPort.Compare)

	for _, address := range list {
		for len(added) > 0 && added[0].Compare(address) < 0 {
			merged = append(merged, added[0])
			added = added[1:]
		}

		if _, ok := affected[address.Addr()]; !ok {
			merged = append(merged, address)
		}
	}

	return append(merged, added...)
}

// resolveClaims returns the captured ports of one IP address.
func resolveClaims(claims []claim) (all []ListedAddress) {
	ports := map[netip.AddrPort][]ListedPort{}
	disputed := false

	for _, c := range claims {
		ports[c.address] = append(ports[c.address], c.port)
		disputed = disputed || c.port.Node != claims[0].port.Node
	}

	for a, candidates := range ports {
		// Reject IPv6 zones: they are free text, and these addresses are written into kernel rules.
		if a.Addr().IsGlobalUnicast() && a.Addr().Zone() == "" && a.Port() != 0 {
			all = append(all, resolveListed(a, candidates, disputed))
		}
	}

	return all
}

// readClaims parses one item of the Listed topic.
func readClaims(key string, data []byte) (all []claim) {
	var ofNode []netip.Addr
	var byName map[string][]netip.AddrPort

	switch parts := strings.SplitN(key, "/", 4); {
	case len(parts) == 2 && parts[0] == "node" && json.Unmarshal(data, &ofNode) == nil:
		for _, a := range ofNode {
			all = append(all, claim{key, netip.AddrPortFrom(a, 0), ListedPort{InstanceKey: catalog.InstanceKey{Node: parts[1]}}})
		}
	case len(parts) == 4 && json.Unmarshal(data, &byName) == nil:
		instance := catalog.InstanceKey{Service: catalog.Name{Namespace: parts[0], Name: parts[1]}, Node: parts[2], ID: parts[3]}
		binding := bindingIn(byName)
		for name, addresses := range byName {
			for _, a := range addresses {
				all = append(all, claim{key, a, ListedPort{instance, name, binding}})
			}
		}
	}

	return all
}

func bindingIn(item map[string][]netip.AddrPort) string {
	for key := range item {
		if binding, ok := strings.CutPrefix(key, "@"); ok {
			return binding
		}
	}
	return ""
}

// resolveListed narrows the instances at an address to the possible destinations of a call. An application bound to exactly
// this address takes precedence, followed by one on the host itself.
func resolveListed(a netip.AddrPort, ports []ListedPort, disputed bool) ListedAddress {
	slices.SortFunc(ports, func(p, o ListedPort) int { return cmp.Or(p.Compare(o.InstanceKey), cmp.Compare(p.Port, o.Port)) })
	if disputed {
		return ListedAddress{a, ports[:1], "several nodes have registered the address " + a.Addr().String()}
	}
	for _, binding := range []string{a.Addr().String(), ""} {
		if bound := slices.DeleteFunc(slices.Clone(ports), func(p ListedPort) bool { return p.Binding != binding }); len(bound) > 0 {
			ports = bound
			break
		}
	}
	if len(ports) > maxCandidates && !OneApplication(ports) {
		return ListedAddress{a, ports[:1], "too many applications share the address " + a.String()}
	}
	return ListedAddress{Address: a, Candidates: ports[:min(len(ports), maxCandidates)]}
}
