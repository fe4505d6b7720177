package resource

import (
	"context"
	"encoding/json"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/cmd/meshctl/doctor"
	"github.com/meshd/meshd/server/client"
)

// maxOldProxyNotes limits the nodes whose old proxy processes are listed below the table.
const maxOldProxyNotes = 10

// oldProxiesOf returns the old proxy processes in an item's status. Only nodes have any.
func oldProxiesOf(item client.Item) []catalog.OldProxy {
	var status catalog.NodeStatus
	if item.Kind != client.KindNode || json.Unmarshal(item.Status, &status) != nil {
		return nil
	}

	return status.OldProxies
}

// addSessionCounts replaces the nodes' stored old proxy processes with live ones, because the servers don't store session counts.
func addSessionCounts(ctx context.Context, a *cli.App, api *client.Client, items []client.Item) []client.Item {
	var live map[string][]catalog.OldProxy

	for i, item := range items {
		if len(oldProxiesOf(item)) == 0 {
			continue
		}
		if live == nil {
			live = doctor.OldProxiesByNode(ctx, a, api)
		}

		var status map[string]json.RawMessage // preserves the fields of newer servers

		processes, known := live[item.Name]
		if known && json.Unmarshal(item.Status, &status) == nil {
			status["old_proxies"], _ = json.Marshal(processes) // both values were decoded from JSON
			items[i].Status, _ = json.Marshal(status)
		}
	}

	return items
}

// noteOldProxies lists old proxy processes below the default table, which has no column for them.
func noteOldProxies(a *cli.App, items []client.Item) {
	if a.Format != "table" {
		return
	}

	count := 0
	for _, item := range items {
		processes := oldProxiesOf(item)
		if len(processes) == 0 {
			continue
		}

		if count++; count <= maxOldProxyNotes {
			a.Note("node %s has old proxy processes: %s", item.Name, doctor.SummarizeOldProxies(processes))
		}
	}

	if count > maxOldProxyNotes {
		a.Note("%d more nodes have old proxy processes, which -o wide shows", count-maxOldProxyNotes)
	}
}
