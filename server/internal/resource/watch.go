package resource

import (
	"bytes"
	"hash/maphash"

	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

// A Follower tracks what has been sent to one watch.
type Follower interface {
	// Reset returns everything.
	Reset(*state.Snapshot) []client.Item
	// Step returns the updates to send for the changes that led to the snapshot.
	Step(*state.Snapshot, []state.Change) (puts []client.Item, deletes []client.Item)
}

// following is a follower of one table. It keeps a hash of each resource sent, so that nothing is sent twice, and resources that are no longer
// selected are reported as deleted.
type following[K comparable, V interface{ Validate() error }] struct {
	table *table[K, V]
	sel   Selection
	seed  maphash.Seed
	sent  map[K]uint64
	// troubled holds the resources whose last sent status reported problems.
	troubled map[K]bool
}

func (t *table[K, V]) Follow(sel Selection) Follower {
	return &following[K, V]{table: t, sel: sel, seed: maphash.MakeSeed()}
}

func (f *following[K, V]) Reset(s *state.Snapshot) []client.Item {
	f.sent, f.troubled = make(map[K]uint64), make(map[K]bool)
	items := f.table.builtins(f.sel)
	for k := range f.table.candidates(s, f.sel, nil) {
		if item, news, _ := f.item(s, k); news {
			items = append(items, item)
		}
	}
	return items
}

// item returns a resource, whether it differs from what was sent, and whether it is selected
// at all.
func (f *following[K, V]) item(s *state.Snapshot, k K) (item client.Item, news, selected bool) {
	rec, ok := f.table.table.Get(s, k)
	if !ok || !f.table.selected(f.sel, k, rec.Value) {
		return item, false, false
	}
	item = f.table.item(s, k, rec)
	var h maphash.Hash
	h.SetSeed(f.seed)
	maphash.WriteComparable(&h, item.Revision)
	_, _ = h.Write(item.Spec)   // hash writes never fail
	_, _ = h.Write(item.Status) // likewise
	sum := h.Sum64()
	if old, was := f.sent[k]; was && old == sum {
		return item, false, true
	}
	f.sent[k] = sum
	if delete(f.troubled, k); f.table.unsettled != nil && bytes.Contains(item.Status, []byte(`"problems":`)) {
		f.troubled[k] = true
	}
	return item, true, true
}

func (f *following[K, V]) Step(s *state.Snapshot, changes []state.Change) (puts, deletes []client.Item) {
	for _, k := range f.touched(s, changes) {
		item, news, selected := f.item(s, k)
		if news {
			puts = append(puts, item)
		}
		if _, was := f.sent[k]; was && !selected {
			delete(f.sent, k)
			deletes = append(deletes, client.Item{Kind: f.table.name, Name: f.table.show(k), Ref: f.table.ref(k)})
		}
	}
	return puts, deletes
}

// touched lists the resources that changes may affect, without duplicates.
func (f *following[K, V]) touched(s *state.Snapshot, changes []state.Change) []K {
	var keys []K
	seen := map[K]bool{}
	add := func(k K) {
		if !seen[k] {
			seen[k] = true
			keys = append(keys, k)
		}
	}
	for _, c := range changes {
		if k, ok := f.table.table.Key(c); ok {
			add(k)
		} else if f.table.touched != nil {
			for _, k := range f.table.touched(s, c) {
				add(k)
			}
			if f.table.unsettled != nil && f.table.unsettled(c) {
				for k := range f.troubled {
					add(k)
				}
			}
		}
	}
	return keys
}
