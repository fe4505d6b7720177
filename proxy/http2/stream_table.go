package http2

import (
	"iter"
	"math/rand/v2"
	"slices"
	"sort"
)

// streamTable holds a connection's open streams, in the order of their IDs. IDs only grow, and are usually consecutive, so this is
// cheaper than a map, and no choice of IDs makes a lookup worse than a binary search. The zero value is empty.
type streamTable struct {
	slots []streamSlot
	open  int
}

type streamSlot struct {
	id     uint32
	stream *stream // nil once it has been removed
}

func (t *streamTable) len() int { return t.open }

// add inserts a stream whose ID is higher than all earlier IDs (RFC 9113 section 5.1.1).
func (t *streamTable) add(id uint32, s *stream) {
	full := len(t.slots) == cap(t.slots)
	if full && t.open <= len(t.slots)/2 {
		t.slots = slices.DeleteFunc(t.slots, func(slot streamSlot) bool { return slot.stream == nil })
	}

	t.slots = append(t.slots, streamSlot{id, s})
	t.open++
}

// get returns an open stream, or nil.
func (t *streamTable) get(id uint32) *stream {
	slot := t.find(id)
	if slot == nil {
		return nil
	}

	return slot.stream
}

func (t *streamTable) remove(id uint32) {
	slot := t.find(id)
	if slot == nil || slot.stream == nil {
		return
	}

	slot.stream = nil
	t.open--

	if t.open == 0 {
		t.slots = t.slots[:0]
	}
}

func (t *streamTable) find(id uint32) *streamSlot {
	last := len(t.slots) - 1
	if last < 0 || id > t.slots[last].id {
		return nil
	}

	position := last - int((t.slots[last].id-id)/2)
	if position < 0 || t.slots[position].id != id {
		position = sort.Search(last, func(i int) bool { return t.slots[i].id >= id })
	}

	if t.slots[position].id != id {
		return nil
	}

	return &t.slots[position]
}

// all iterates over the open streams. It starts at a random one, so that the oldest stream can't take every small increment of the
// connection's window. The table must not change meanwhile.
func (t *streamTable) all() iter.Seq2[uint32, *stream] {
	return func(yield func(uint32, *stream) bool) {
		if t.open == 0 {
			return
		}

		start := rand.IntN(len(t.slots)) //nolint:gosec // only for fairness
		for i := range t.slots {
			slot := t.slots[(start+i)%len(t.slots)]
			if slot.stream != nil && !yield(slot.id, slot.stream) {
				return
			}
		}
	}
}
