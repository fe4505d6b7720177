package state

import (
	"cmp"
	"iter"
	"net/netip"
	"time"

	"github.com/meshd/meshd/catalog"
)

// The tables for virtual addresses.
var (
	// WantedRanges holds the ranges that a server was last started with. No service gets an address until this record exists.
	WantedRanges = newTable(table[Singleton, catalog.VirtualRanges]{
		kind: "virtual-ranges", encode: encodeSingleton, decode: decodeSingleton, read: lenient[Singleton, catalog.VirtualRanges],
	})
	// AddressPools has one record.
	AddressPools = newTable(table[Singleton, AddressPool]{
		kind: "virtual-pool", encode: encodeSingleton, decode: decodeSingleton, read: lenient[Singleton, AddressPool],
	})
	// VirtualAddresses is keyed by IPv4 address, so that no two services can share one.
	VirtualAddresses = newTable(table[netip.Addr, VirtualAddress]{
		kind:   "virtual-address",
		encode: func(a netip.Addr) []string { return []string{a.String()} },
		decode: func(s []string) (netip.Addr, error) {
			if err := wantLen(s, 1); err != nil {
				return netip.Addr{}, err
			}
			return netip.ParseAddr(s[0])
		},
		read: lenient[netip.Addr, VirtualAddress],
		also: func(address netip.Addr, a VirtualAddress) []string {
			if !a.Released.IsZero() {
				return nil
			}
			return []string{joinPath(indexVirtual, a.Owner().String(), address.String())}
		},
	})
)

// AddressesOf yields the virtual addresses that an owner uses, in key order. It has several only while it is being renumbered.
func (s *Snapshot) AddressesOf(owner AddressOwner) iter.Seq2[netip.Addr, Record[VirtualAddress]] {
	return tableImpl(VirtualAddresses).under(s, joinPath(indexVirtual, owner.String())+"/")
}

// AddressPool is the allocation state of virtual addresses.
type AddressPool struct {
	Ranges catalog.VirtualRanges `json:"ranges"`
	// Generation is the store generation in which the addresses were last reconciled.
	Generation string `json:"generation"`
	// Restored is when the servers last found that records may have been lost.
	Restored time.Time `json:"restored,omitzero"`
}

// VirtualAddress records the owner of a virtual address.
type VirtualAddress struct {
	// Service is zero if Selection or Import is set.
	Service   catalog.Name `json:"service,omitzero"`
	Selection AddressOwner `json:"selection,omitzero"`
	Import    AddressOwner `json:"import,omitzero"`
	// Released is when the address went from in use to merely reserved for the service. It is zero while the address is in use.
	Released time.Time `json:"released,omitzero"`
}

// AddressOwner is what a virtual address leads to: a service or, if Selector is set, one of its subsets or instances.
type AddressOwner struct {
	Service  catalog.Name `json:"service"`
	Selector string       `json:"selector,omitempty"`
	// Peer is the peer mesh that exports the service, or empty for this mesh. It excludes Selector.
	Peer string `json:"peer,omitempty"`
}

// String returns "[PEER:]NAMESPACE/SERVICE[/SELECTOR]".
func (o AddressOwner) String() string {
	if o.Selector == "" {
		return catalog.WithPeer(o.Peer, o.Service.String())
	}
	return o.Service.String() + "/" + o.Selector
}

// Record returns the record of an address that is in use by o.
func (o AddressOwner) Record() VirtualAddress {
	switch {
	case o.Peer != "":
		return VirtualAddress{Import: o}
	case o.Selector != "":
		return VirtualAddress{Selection: o}
	default:
		return VirtualAddress{Service: o.Service}
	}
}

// Owner returns what the address leads to. It is zero for an unreadable record.
func (a VirtualAddress) Owner() AddressOwner {
	return cmp.Or(a.Import, a.Selection, AddressOwner{Service: a.Service})
}
