package doctor

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/server/client"
)

// maxNodesPerName is how many nodes are listed for each datacenter name.
const maxNodesPerName = 5

// datacenters warns about hosts that disagree on the datacenter's name, and about hosts and peer meshes that are too
// old to route calls by datacenter.
func (r *report) datacenters(ctx context.Context, api *client.Client, nodes []client.Item) error {
	var outdated []string

	byName := map[string][]string{}

	for _, item := range nodes {
		var node client.NodeStatus
		if err := json.Unmarshal(item.Status, &node); err != nil {
			return err
		}

		switch {
		case node.State != "connected" && node.State != "stale":
		case node.FeatureLevel < peers.DatacenterLevel:
			outdated = append(outdated, item.Name)
		case node.Datacenter != "":
			name := strings.ToLower(node.Datacenter)
			byName[name] = append(byName[name], item.Name)
		}
	}

	if len(byName) > 1 {
		r.add(client.FactWarn, "hosts disagree on this datacenter's name: %s → set consul_api.datacenter to the same name on all hosts",
			describeNames(byName))
	}

	federated, err := r.datacenterPeers(ctx, api)
	if federated && len(outdated) > 0 {
		r.add(client.FactWarn, "these hosts run 0.6.0 or older, which sends a registration's calls for another datacenter to the local service: "+
			"%s → upgrade them", strings.Join(outdated, ", "))
	}

	return err
}

// datacenterPeers warns about outdated datacenters, and reports whether any peer mesh is a datacenter.
func (r *report) datacenterPeers(ctx context.Context, api *client.Client) (found bool, err error) {
	all, err := api.List(ctx, client.KindPeer, client.Selection{})
	if code := client.CodeOf(err); code == client.CodePermission || code == client.CodeNotFound { // older servers have no peers
		return false, nil
	}

	if err != nil {
		return false, err
	}

	for _, item := range all.Items {
		var peer peers.Peer
		var status peers.Status

		if err := cli.Decode(item, &peer, &status); err != nil {
			return false, err
		}

		found = found || peer.Datacenter

		if status.Outdated {
			r.add(client.FactWarn, "peer mesh %s runs 0.6.0 or older: it cannot list its services, "+
				"and its registrations' calls for this datacenter stay there → upgrade its servers and hosts", peer.Name)
		}
	}

	return found, nil
}

// describeNames returns a text such as "dc1 on a, b; dc2 on c".
func describeNames(byName map[string][]string) string {
	var parts []string

	for _, name := range slices.Sorted(maps.Keys(byName)) {
		nodes := byName[name]

		part := name + " on " + strings.Join(nodes[:min(len(nodes), maxNodesPerName)], ", ")
		if more := len(nodes) - maxNodesPerName; more > 0 {
			part += fmt.Sprintf(" and %d more", more)
		}

		parts = append(parts, part)
	}

	return strings.Join(parts, "; ")
}
