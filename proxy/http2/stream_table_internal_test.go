package http2

import (
	"maps"
	"testing"
)

// Each byte opens a stream, possibly after a gap in the IDs, or removes a recent ID.
func FuzzStreamTable(f *testing.F) {
	f.Add([]byte{0, 0, 0, 0, 133, 130, 132, 0, 0, 5, 128, 128, 0, 127, 0, 130, 0, 0, 0})
	f.Add([]byte{128, 0, 128, 3, 0, 130, 128, 0})

	f.Fuzz(func(t *testing.T, steps []byte) {
		var table streamTable
		want := map[uint32]*stream{}
		highest := uint32(1)

		for _, step := range steps[:min(len(steps), 200)] {
			if step < 128 {
				highest += 2 + 2*uint32(step)
				want[highest] = &stream{}
				table.add(highest, want[highest])
			} else {
				id := highest - uint32(step-128)
				delete(want, id)
				table.remove(id)
			}

			if table.len() != len(want) || !maps.Equal(maps.Collect(table.all()), want) {
				t.Fatalf("the table holds %v, want %v", table.slots, want)
			}
		}

		for id := range highest + 3 {
			if got := table.get(id); got != want[id] {
				t.Fatalf("get(%d) = %p, want %p", id, got, want[id])
			}
		}
	})
}

func TestStreamTableStaysSmallBehindALongStream(t *testing.T) {
	var table streamTable
	table.add(1, &stream{})

	for id := uint32(3); id < 10_000; id += 2 {
		table.add(id, &stream{})
		table.remove(id)
	}

	if cap(table.slots) > 8 || table.get(1) == nil {
		t.Errorf("the table has room for %d streams, and holds %v", cap(table.slots), table.slots)
	}
}

func TestStreamTableVariesItsFirstStream(t *testing.T) {
	var table streamTable
	table.add(1, &stream{})
	table.add(3, &stream{})

	first := map[uint32]bool{}
	for range 100 {
		for id := range table.all() {
			first[id] = true
			break
		}
	}

	if len(first) != 2 {
		t.Errorf("only %v came first, so the other stream could starve", first)
	}
}
