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
}

func read(s *state.Snapshot) *ledger {
	pool, _ := state.AddressPools.Get(s, state.Singleton{})
	l := &ledger{cluster: s.ClusterID(), pool: pool.Value, addresses: map[netip.Addr]state.VirtualAddress{}}
	for address, rec := range state.VirtualAddresses.All(s) {
		l.addresses[address] = rec.Value
	}
	return l
}

// enter moves the ledger to a new store generation. before is this server's previous ledger, or nil.
func (l *ledger) enter(generation string, before *ledger, now time.Time) {
	switch {
	case l.pool.Generation == generation:
	case before != nil && before.cluster == l.cluster:
		for address := range l.addresses {
			l.release(address, now)
		}
		maps.Copy(l.addresses, before.addresses)
		l.pool = before.pool
	case l.pool.Generation != "":
		l.pool.Restored = now
	}
	l.pool.Generation = generation
}

func (l *ledger) release(address netip.Addr, now time.Time) {
	if a := l.addresses[address]; a.Released.IsZero() && !a.Owner().Service.IsZero() {
		a.Released = now
		l.addresses[address] = a
	}
}

// assign gives each of the owners one address, in order, and releases all others. It returns the
// services for which none is free.
func (l *ledger) assign(owners []state.AddressOwner, now time.Time) (without []catalog.Name) {
	unsure := now.Before(l.pool.Restored.Add(Hold))
	waiting, held := make(map[state.AddressOwner]bool, len(owners)), map[state.AddressOwner]netip.Addr{}
	for _, owner := range owners {
		waiting[owner] = true
	}
	for _, address := range slices.SortedFunc(maps.Keys(l.addresses), netip.Addr.Compare) {
		a, inside := l.addresses[address], l.pool.Ranges.IPv4.Contains(address)
		switch {
		case a.Released.IsZero() && inside && waiting[a.Owner()]:
			delete(waiting, a.Owner())
		case a.Released.IsZero():
			l.release(address, now)
		case !unsure && now.Sub(a.Released) > Hold:
			delete(l.addresses, address)
		case inside:
			held[a.Owner()] = address
		}
	}
	shares, exhausted := l.shares(), false
	for _, owner := range owners {
		if !waiting[owner] {
			continue
		}
		address, ok := held[owner]
		// Subsets, instances and imports must not use up a small range, or its reserve, before the services that come later.
		essential := owner.Selector == "" && owner.Peer == ""
		fits := essential || len(l.addresses) < shares.size/3
		if !ok && !exhausted && fits && shares.admits(owner, unsure) {
			address, ok = l.free(owner, unsure)
			exhausted = !ok
		}
		if ok {
			l.addresses[address] = owner.Record()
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
	held       map[string]int
	imported   map[string]int  // by peer mesh
	churning   map[string]bool // the namespaces that hold released addresses
}

func (l *ledger) shares() *addressShares {
	const usable, withoutHeadroom = 3, 4 // quarters of the range, and fifths of those
	s := &addressShares{size: usable << (30 - l.pool.Ranges.IPv4.Bits()) * withoutHeadroom / 5, held: map[string]int{}, imported: map[string]int{}, churning: map[string]bool{}}
	for address, a := range l.addresses {
		switch {
		case !l.pool.Ranges.IPv4.Contains(address):
		case a.Import.Peer != "":
			s.used++
			s.imported[a.Import.Peer]++
		default:
			namespace := a.Owner().Service.Namespace
			s.used++
			s.held[namespace]++
			s.churning[namespace] = s.churning[namespace] || !a.Released.IsZero()
		}
	}
	return s
}

// admits counts another address for owner, unless its namespace or peer mesh has its share. Namespaces have no shares of the reserve.
func (s *addressShares) admits(owner state.AddressOwner, reserve bool) bool {
	if owner.Peer == "" {
		return reserve || s.take(owner.Service.Namespace)
	}
	s.imported[owner.Peer]++
	return s.imported[owner.Peer] <= maxPerPeer
}

// take counts another address of a namespace, unless the rest is needed for other namespaces.
func (s *addressShares) take(namespace string) bool {
	if s.churning[namespace] && len(s.held) > 1 && !fair.Admits(s.held[namespace], s.used, s.size) {
		return false
	}
	s.used++
	s.held[namespace]++
	return true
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
