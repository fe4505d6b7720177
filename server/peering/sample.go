package peering

import (
	"cmp"
	"encoding/json"
	"fmt"
	"slices"

	"github.com/meshd/meshd/catalog/peers"
)

// sample returns the instances if they fit within a count and a JSON size, or else a representative part of them that does.
// A sample contains every smaller sample of the same instances.
func sample(all []peers.Instance, maxCount, maxBytes int) []peers.Instance {
	if len(all) <= maxCount && jsonSize(all) <= maxBytes {
		return all
	}

	chosen := atMost(byPriority(all), maxCount)
	size := len("[]")
	for i, instance := range chosen {
		size += jsonSize(instance) + len(",")
		if size > maxBytes {
			return chosen[:i]
		}
	}
	return chosen
}

// byPriority sorts healthy instances first, and interleaves the subsets in proportion to their sizes. Each subset's first instance is at
// the front, so that truncating the list doesn't drop a primary or a canary.
func byPriority(all []peers.Instance) []peers.Instance {
	groups := map[string][]peers.Instance{}
	for _, instance := range all {
		key := fmt.Append(nil, instance.Tier)
		for _, port := range instance.Ports {
			key = fmt.Appendln(key, port.Name, port.AllSubsets())
		}
		groups[string(key)] = append(groups[string(key)], instance)
	}

	type candidate struct {
		peers.Instance
		rank float64
	}
	candidates := make([]candidate, 0, len(all))
	for _, group := range groups {
		for i, instance := range group {
			candidates = append(candidates, candidate{instance, float64(i) / float64(len(group))})
		}
	}
	slices.SortFunc(candidates, func(a, b candidate) int {
		return cmp.Or(cmp.Compare(b.Tier, a.Tier), cmp.Compare(a.rank, b.rank), cmp.Compare(a.Node, b.Node), cmp.Compare(a.ID, b.ID))
	})

	sorted := make([]peers.Instance, len(candidates))
	for i, c := range candidates {
		sorted[i] = c.Instance
	}
	return sorted
}

func jsonSize[T peers.Instance | []peers.Instance | peers.Service | peers.Reach](value T) int {
	raw, _ := json.Marshal(value) // marshaling strings and numbers can't fail
	return len(raw)
}
