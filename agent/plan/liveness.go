package plan

import (
	"bytes"
	"encoding/json"
	"slices"

	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
)

// standbyNodes returns the value of proxy.Cluster.StandbyNodes.
func standbyNodes(instances []catalog.Endpoint) (nodes []string) {
	for _, e := range instances {
		if !e.Stale && e.Tier() == catalog.TierRefused {
			nodes = append(nodes, e.Instance.Node)
		}
	}

	slices.Sort(nodes)

	return slices.Compact(nodes)
}

// staleCallers returns the value of proxy.Config.StaleCallers.
func staleCallers(seen View, policies map[catalog.Name]proxy.Policy) (all []ca.Hash) {
	for service := range policies {
		var keys []ca.Hash

		data, ok := seen.Get(view.Traffic(service), "stale-callers")
		if ok && json.Unmarshal(data, &keys) == nil {
			all = append(all, keys...)
		}
	}

	return sortedKeys(all)
}

// sortedKeys sorts a list in place, and removes its duplicates.
func sortedKeys(all []ca.Hash) []ca.Hash {
	slices.SortFunc(all, func(a, b ca.Hash) int { return bytes.Compare(a[:], b[:]) })

	return slices.Compact(all)
}
