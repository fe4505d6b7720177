package peering

import (
	"slices"
	"strings"
	"testing"

	"github.com/meshd/meshd/catalog"
)

func TestQuota(t *testing.T) {
	t.Parallel()

	q := newQuota(footprint{count: 100, bytes: 1000})
	priority := func(name catalog.Name) int { return map[string]int{"new": -1}[name.Name] }

	for _, step := range []struct {
		name              string
		sizes             map[string]footprint
		withheld, changed string
	}{
		{"exactly full", map[string]footprint{"big": {80, 100}, "a": {10, 100}, "b": {10, 100}}, "", ""},
		{"the largest makes room", map[string]footprint{"a": {11, 100}}, "big", "big"},
		{"it doesn't flap", map[string]footprint{"a": {10, 100}}, "big", ""},
		{"it returns with room to spare", map[string]footprint{"a": {2, 100}}, "", "big"},
		{"bytes count too", map[string]footprint{"b": {10, 900}}, "b", "b"},
		{"a withheld service is deleted", map[string]footprint{"b": {}}, "", "b"},
		{"a low priority goes first", map[string]footprint{"new": {19, 10}}, "new", "new"},
		{"it takes the room of a larger one", map[string]footprint{"big": {101, 100}}, "big", "big new"},
		{"it stays if that doesn't help", map[string]footprint{"a": {2, 1001}}, "a big", "a"},
	} {
		for name, size := range step.sizes {
			q.set(catalog.Name{Name: name}, size)
		}

		changed := joinNames(q.settle(priority))
		if withheld := joinNames(q.withheld); withheld != step.withheld || changed != step.changed {
			t.Fatalf("%s: %q are withheld and %q changed, want %q and %q", step.name, withheld, changed, step.withheld, step.changed)
		}
	}
}

func joinNames(set map[catalog.Name]bool) string {
	var names []string
	for name := range set {
		names = append(names, name.Name)
	}

	slices.Sort(names)

	return strings.Join(names, " ")
}
