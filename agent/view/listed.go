package view

import (
	"encoding/json"
	"maps"
	"net/netip"
	"reflect"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
)

// Listed is the topic of the instances at addresses that the records of their nodes list.
func Listed() Topic { return Topic{Kind: "listed"} }

// ListedPort is one port of such an instance.
type ListedPort struct {
	catalog.InstanceKey
	Port    string
	Address netip.AddrPort
}

// Listing is the content of the topic Listed, without the addresses that several instances
// have, such as two containers of one host. It is immutable.
type Listing struct {
	// Addresses are sorted, and so are the lists of ByService.
	Addresses []netip.AddrPort
	ByAddress map[netip.AddrPort]ListedPort
	ByService map[catalog.Name][]ListedPort

	items map[string][]byte
}

// Listing reads the topic Listed. If that has not changed, it returns before, which may be nil.
func (s *Snapshot) Listing(before *Listing) *Listing {
	items := s.topics[Listed()].items
	if before != nil && reflect.ValueOf(items).Pointer() == reflect.ValueOf(before.items).Pointer() {
		return before
	}
	claims := map[netip.AddrPort][]ListedPort{}
	for key, data := range items {
		var ports map[string][]netip.AddrPort
		parts := strings.SplitN(key, "/", 4)
		if len(parts) < 4 || json.Unmarshal(data, &ports) != nil {
			continue
		}
		instance := catalog.InstanceKey{Service: catalog.Name{Namespace: parts[0], Name: parts[1]}, Node: parts[2], ID: parts[3]}
		for port, addresses := range ports {
			for _, a := range addresses {
				claims[a] = append(claims[a], ListedPort{instance, port, a})
			}
		}
	}
	l := &Listing{ByAddress: map[netip.AddrPort]ListedPort{}, ByService: map[catalog.Name][]ListedPort{}, items: items}
	for _, a := range slices.SortedFunc(maps.Keys(claims), netip.AddrPort.Compare) {
		// A zone is free text, and these addresses become text of the kernel's rules.
		if p := claims[a][0]; len(claims[a]) == 1 && a.Addr().IsGlobalUnicast() && a.Addr().Zone() == "" && a.Port() != 0 {
			l.Addresses, l.ByAddress[a], l.ByService[p.Service] = append(l.Addresses, a), p, append(l.ByService[p.Service], p)
		}
	}
	return l
}
