package vip

import (
	"crypto/sha256"
	"encoding/binary"
	"maps"
	"net/netip"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/fair"
	"github.com/meshd/meshd/server/state"
)

// Hold is how long an address stays reserved for its service after its last use.
const Hold = 72 * time.Hour

// maxPerPeer limits the addresses of one peer mesh's services, including the reserved ones. No quota of this mesh bounds how many
// services another mesh creates and deletes.
const maxPerPeer = 4096

// ledger is the complete record of a cluster's virtual addresses.
type ledger struct {
	cluster   string
	pool      state.AddressPool
	addresses map[netip.Addr]state.VirtualAddress // an unreadable record has no service
	// unsaved has the addresses whose stored records may differ.
	unsaved map[netip.Addr]bool

	// owned has the addresses inside the range, in use or released, by service and selector. sweep builds it, and shares.
	owned  map[state.ImportKey]map[string]netip.Addr
	shares addressShares
}

func read(s *state.Snapshot) *ledger {
	pool, _ := state.AddressPools.Get(s, state.Singleton{})
	l := &ledger{cluster: s.ClusterID(), pool: pool.Value, addresses: map[netip.Addr]state.VirtualAddress{}, unsaved: map[netip.Addr]bool{}}
	for address, rec := range state.VirtualAddresses.All(s) {
		l.addresses[address] = rec.Value
	}
	return l
}

// matches reports whether an address is stored as the ledger has it.
func (l *ledger) matches(s *state.Snapshot, address netip.Addr) bool {
	rec, stored := state.VirtualAddresses.Get(s, address)
	a, known := l.addresses[address]

	return stored == known && rec.Value == a
}

// agrees reports whether the ledger is still valid after some changes. It isn't if the ranges have changed, or another leader has written.
func (l *ledger) agrees(s *state.Snapshot, changes []state.Change) bool {
	pool, _ := state.AddressPools.Get(s, state.Singleton{})
	wanted, _ := state.WantedRanges.Get(s, state.Singleton{})

	return pool.Value == l.pool && wanted.Value == l.pool.Ranges && !slices.ContainsFunc(changes, func(c state.Change) bool {
		address, ok := state.VirtualAddresses.Key(c)
		return ok && !l.matches(s, address)
	})
}

// enter moves the ledger to a new store generation. before is this server's previous ledger, or nil.
func (l *ledger) enter(generation string, before *ledger, now time.Time) {
	switch {
	case l.pool.Generation == generation:
	case before != nil && before.cluster == l.cluster:
		for address, a := range l.addresses {
			l.addresses[address] = released(a, now)
		}
		maps.Copy(l.addresses, before.addresses)
		l.pool = before.pool
	case l.pool.Generation != "":
		l.pool.Restored = now
	}
	l.pool.Generation = generation
}

// released returns the record of an address that is no longer in use.
func released(a state.VirtualAddress, now time.Time) state.VirtualAddress {
	if a.Released.IsZero() && !a.Owner().Service.IsZero() {
		a.Released = now
	}
	return a
}

// unsure reports whether addresses whose assignments were lost in a restore may still be in use.
func (l *ledger) unsure(now time.Time) bool { return now.Before(l.pool.Restored.Add(Hold)) }

func serviceOf(owner state.AddressOwner) state.ImportKey {
	return state.ImportKey{Peer: owner.Peer, Service: owner.Service}
}

// sweep builds the indexes. It frees the addresses whose hold has expired, and releases duplicates and addresses outside the range.
func (l *ledger) sweep(now time.Time) {
	all := l.addresses
	l.addresses, l.owned, l.shares = map[netip.Addr]state.VirtualAddress{}, map[state.ImportKey]map[string]netip.Addr{}, newShares(l.pool.Ranges.IPv4)

	for _, address := range slices.SortedFunc(maps.Keys(all), netip.Addr.Compare) {
		switch a := all[address]; {
		case !a.Released.IsZero() && !l.unsure(now) && now.Sub(a.Released) > Hold:
			l.unsaved[address] = true
		case l.inUse(a.Owner()), !l.pool.Ranges.IPv4.Contains(address):
			l.set(address, released(a, now))
		default:
			l.set(address, a)
		}
	}
}

// inUse reports whether an owner has an address in the range that isn't released.
func (l *ledger) inUse(owner state.AddressOwner) bool {
	address, ok := l.owned[serviceOf(owner)][owner.Selector]
	return ok && l.addresses[address].Released.IsZero()
}

// set stores the record of a free address, or a new record for the same owner.
func (l *ledger) set(address netip.Addr, a state.VirtualAddress) {
	if owner := a.Owner(); l.pool.Ranges.IPv4.Contains(address) {
		if old, ok := l.addresses[address]; ok {
			l.shares.count(old, -1)
		}

		l.shares.count(a, +1)

		if l.owned[serviceOf(owner)] == nil {
			l.owned[serviceOf(owner)] = map[string]netip.Addr{}
		}
		if !l.inUse(owner) {
			l.owned[serviceOf(owner)][owner.Selector] = address
		}
	}

	l.addresses[address], l.unsaved[address] = a, true
}

// assign gives each of the owners one address, in order, and releases all other addresses of the services. It returns the
// services for which none is free.
func (l *ledger) assign(services []state.ImportKey, owners []state.AddressOwner, now time.Time) (without []catalog.Name) {
	wanted := make(map[state.AddressOwner]bool, len(owners))
	for _, owner := range owners {
		wanted[owner] = true
	}

	for _, service := range services {
		for _, address := range l.owned[service] {
			if a := l.addresses[address]; !wanted[a.Owner()] {
				l.set(address, released(a, now))
			}
		}
	}

	unsure, exhausted := l.unsure(now), false
	for _, owner := range owners {
		if l.inUse(owner) {
			continue
		}
		address, ok := l.owned[serviceOf(owner)][owner.Selector]
		// Subsets, instances and imports must not use up a small range, or its reserve, before the services that come later.
		essential := owner.Selector == "" && owner.Peer == ""
		fits := essential || len(l.addresses) < l.shares.size/3
		if !ok && !exhausted && fits && l.shares.admits(owner, unsure) {
			address, ok = l.free(owner, unsure)
			exhausted = !ok
		}
		if ok {
			l.set(address, owner.Record())
		} else if essential {
			without = append(without, owner.Service)
		}
	}
	return without
}

// addressShares keeps one namespace from using up the range by creating and deleting services. A quota
// bounds the services that exist, but not the addresses that deleted ones still hold.
type addressShares struct {
	size, used int
	held       map[string]int // by namespace
	released   map[string]int // the part of held that isn't in use
	imported   map[string]int // by peer mesh
}

func newShares(ipv4 netip.Prefix) addressShares {
	const usable, withoutHeadroom = 3, 4 // quarters of the range, and fifths of those
	return addressShares{size: usable << (30 - ipv4.Bits()) * withoutHeadroom / 5, held: map[string]int{}, released: map[string]int{}, imported: map[string]int{}}
}

// count adds an address to the shares, or removes it if sign is -1.
func (s *addressShares) count(a state.VirtualAddress, sign int) {
	s.used += sign

	owner := a.Owner()
	if owner.Peer != "" {
		s.imported[owner.Peer] += sign
		return
	}

	s.held[owner.Service.Namespace] += sign
	if !a.Released.IsZero() {
		s.released[owner.Service.Namespace] += sign
	}
}

// admits reports whether owner may get another address. It may not if its peer mesh has its share, or if its namespace holds released
// addresses and the rest is needed for other namespaces. Namespaces have no shares of the reserve.
func (s *addressShares) admits(owner state.AddressOwner, reserve bool) bool {
	if owner.Peer != "" {
		return s.imported[owner.Peer] < maxPerPeer
	}

	namespace := owner.Service.Namespace

	return reserve || s.released[namespace] == 0 || len(s.held) == 1 || fair.Admits(s.held[namespace], s.used, s.size)
}

// free returns the first free address, starting at the hash of owner. If reserve is set, it allocates from the last quarter of the range,
// which is otherwise unused, to avoid addresses whose assignments were lost in a restore.
func (l *ledger) free(owner state.AddressOwner, reserve bool) (netip.Addr, bool) {
	quarter := uint32(1) << (30 - l.pool.Ranges.IPv4.Bits())
	first, size := binary.BigEndian.Uint32(l.pool.Ranges.IPv4.Addr().AsSlice()), 3*quarter
	if reserve {
		first, size = first+size, quarter
	}
	sum := sha256.Sum256([]byte(owner.String()))
	start := binary.BigEndian.Uint32(sum[:]) % size
	for i := range size {
		var b [4]byte
		binary.BigEndian.PutUint32(b[:], first+(start+i)%size)
		// Some software treats addresses that end in 0 or 255 as network or broadcast addresses.
		if _, taken := l.addresses[netip.AddrFrom4(b)]; !taken && b[3] != 0 && b[3] != 255 {
			return netip.AddrFrom4(b), true
		}
	}
	return netip.Addr{}, false
}
