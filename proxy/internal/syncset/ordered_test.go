package syncset_test

import (
	"slices"
	"testing"

	"github.com/meshd/meshd/proxy/internal/syncset"
)

func TestOrderedEvictsTheOldest(t *testing.T) {
	var set syncset.Ordered[int]
	for item := range 6 {
		set.Add(item)
	}

	set.Remove(1)

	evicted := set.Evict(3, func(item int) bool { return item == 2 })
	if !slices.Equal(evicted, []int{0, 3}) || !slices.Equal(set.All(), []int{4, 5, 2}) || set.Remove(0) {
		t.Errorf("evicted %v, and kept %v", evicted, set.All())
	}

	if evicted := set.Evict(0, func(int) bool { return true }); len(evicted) > 0 {
		t.Errorf("evicted the spared items %v", evicted)
	}
}
