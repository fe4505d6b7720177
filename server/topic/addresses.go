package topic

import (
	"encoding/json"
	"slices"
	"strconv"
	"sync"

	"github.com/meshd/meshd/server/state"
)

// The topics that DNS responses are based on.
const (
	topicAddresses = "addresses"
	topicInstances = "instances"
	itemRanges     = "ranges"
)

// directory is the topic of virtual addresses. Its set is kept only while it has subscribers.
type directory struct {
	*view

	set   *itemset
	asked chan struct{}
	once  sync.Once
}

// AddressesAsked returns a channel that is closed when an agent first asks for virtual addresses.
func (t *Hub) AddressesAsked() <-chan struct{} { return t.directory.asked }

// addresses returns the set for a new subscriber. mu is held.
func (t *directory) addresses() *itemset {
	t.once.Do(func() { close(t.asked) })
	if t.set == nil {
		t.set = newItemset()
		t.fillAddresses()
	}
	return t.set
}

// touchAddresses applies the changes since a snapshot. mu is held.
func (t *directory) touchAddresses(from *state.Snapshot, changes []state.Change) {
	if slices.ContainsFunc(changes, func(c state.Change) bool { return c.Kind == state.AddressPools.Kind() }) {
		t.fillAddresses()
		return
	}
	if t.set == nil || t.set.get(itemRanges) == nil {
		return
	}

	changed := false

	for _, c := range changes {
		address, ok := state.VirtualAddresses.Key(c)
		if !ok {
			continue
		}

		for _, snapshot := range []*state.Snapshot{from, t.snapshot} {
			if rec, exists := state.VirtualAddresses.Get(snapshot, address); exists {
				key, value, revision := t.addressItem(rec.Value.Owner())
				changed = t.set.sync(key, value, revision, value != nil, t.revision()) || changed
			}
		}
	}

	if changed {
		t.set.mark()
	}
}

// addressItem returns the item for an owner's address. Its value is nil if the owner has none.
func (t *directory) addressItem(owner state.AddressOwner) (key string, value []byte, revision uint64) {
	for address, rec := range t.snapshot.AddressesOf(owner) {
		value, revision = strconv.AppendQuote(nil, address.String()), rec.Revision
	}

	return owner.String(), value, revision
}

// fillAddresses publishes the addresses in use. After a restore, it publishes nothing until the leader has reconciled them, and hosts keep
// what they have. mu is held.
func (t *directory) fillAddresses() {
	if t.set == nil {
		return
	}
	t.set.refill(t.revision(), func(put func(string, []byte, uint64)) {
		pool, _ := state.AddressPools.Get(t.snapshot, state.Singleton{})
		ranges, err := json.Marshal(pool.Value.Ranges)
		if err != nil || pool.Value.Generation != t.snapshot.Position().Generation {
			return
		}
		put(itemRanges, ranges, pool.Revision)
		for _, rec := range state.VirtualAddresses.All(t.snapshot) {
			ifPresent(put)(t.addressItem(rec.Value.Owner()))
		}
	})
}
