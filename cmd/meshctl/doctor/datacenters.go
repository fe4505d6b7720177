package doctor

import (
	"encoding/json"
	"maps"
	"slices"
	"strings"

	"github.com/meshd/meshd/internal/abbrev"
	"github.com/meshd/meshd/server/client"
)

// maxNodesPerName is how many nodes are listed for each datacenter name.
const maxNodesPerName = 5

// datacenters warns about hosts that disagree on the datacenter's name.
func (r *report) datacenters(nodes []client.Item) error {
	byName := map[string][]string{}

	for _, item := range nodes {
		var node client.NodeStatus
		if err := json.Unmarshal(item.Status, &node); err != nil {
			return err
		}

		if node.Datacenter != "" && (node.State == "connected" || node.State == "stale") {
			name := strings.ToLower(node.Datacenter)
			byName[name] = append(byName[name], item.Name)
		}
	}

	if len(byName) > 1 {
		r.add(client.FactWarn, "hosts disagree on this datacenter's name: %s → set consul_api.datacenter to the same name on all hosts",
			describeNames(byName))
	}

	return nil
}

// describeNames returns a text such as "dc1 on a, b; dc2 on c".
func describeNames(byName map[string][]string) string {
	var parts []string

	for _, name := range slices.Sorted(maps.Keys(byName)) {
		parts = append(parts, name+" on "+abbrev.List(byName[name], maxNodesPerName))
	}

	return strings.Join(parts, "; ")
}
