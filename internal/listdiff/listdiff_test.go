package listdiff_test

import (
	"cmp"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/meshd/meshd/internal/listdiff"
)

type entry struct {
	key   int
	value []int
}

func byKey(a, b *entry) int { return cmp.Compare(a.key, b.key) }

func TestSortedYieldsExactlyTheChanges(t *testing.T) {
	t.Parallel()

	random := rand.New(rand.NewPCG(1, 2))
	state := map[int]int{}

	var before []entry

	for range 1000 {
		var after []entry

		want := map[int]int{}
		for key := range 8 {
			if value := random.IntN(3); value > 0 {
				after = append(after, entry{key, []int{value}})
				want[key] = value
			}
		}

		for old, current := range listdiff.Sorted(before, after, byKey) {
			switch {
			case current == nil:
				delete(state, old.key)
			case (old == nil) != (state[current.key] == 0) || state[current.key] == current.value[0]:
				t.Fatalf("%v to %v: yielded %v and %v", before, after, old, current)
			default:
				state[current.key] = current.value[0]
			}
		}

		if !maps.Equal(state, want) {
			t.Fatalf("%v to %v: the changes lead to %v", before, after, state)
		}

		before = after
	}
}

func TestCopiesAreNotOrdered(t *testing.T) {
	t.Parallel()

	list := []entry{{1, []int{1}}, {2, []int{2}}}

	for old, current := range listdiff.Sorted(list, slices.Clone(list), nil) {
		t.Errorf("yielded %v and %v", old, current)
	}
}
