package dormancy_test

import (
	"slices"
	"testing"
	"time"

	"github.com/meshd/meshd/proxy/internal/dormancy"
)

func TestOnlyAwakeItemsAreDue(t *testing.T) {
	var (
		table   dormancy.Table[int]
		entries [6]dormancy.Entry[int]
	)

	start := time.Unix(1000, 0)
	idle := func() bool { return true }
	wantDue := func(after time.Duration, want ...int) {
		t.Helper()

		got := table.Due(start.Add(after))
		slices.Sort(got)

		if !slices.Equal(got, want) {
			t.Errorf("after %v, %v are due, want %v", after, got, want)
		}
	}

	for i := range entries {
		table.Add(&entries[i], i)
		table.Sleep(&entries[i], start.Add(time.Hour), idle)
	}

	wantDue(0)

	table.Sleep(&entries[0], start.Add(1500*time.Millisecond), idle)
	wantDue(1499 * time.Millisecond)
	wantDue(1500*time.Millisecond, 0)

	entries[1].Wake()
	table.Sleep(&entries[2], start.Add(time.Hour), func() bool { return false })
	wantDue(time.Minute, 0, 1, 2)

	if !table.Remove(&entries[3]) || table.Remove(&entries[3]) || table.Has(&entries[3]) {
		t.Error("a dormant item wasn't removed exactly once")
	}

	table.Sleep(&entries[3], start, idle)
	entries[3].Wake()

	if table.Len() != 5 || len(table.All()) != 5 {
		t.Errorf("the table has %d items, and lists %v", table.Len(), table.All())
	}

	table.WakeAll()
	wantDue(time.Minute, 0, 1, 2, 4, 5)
}
