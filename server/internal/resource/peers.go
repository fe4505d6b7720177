package resource

import (
	"fmt"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/apierr"
	"github.com/meshd/meshd/server/peering"
	"github.com/meshd/meshd/server/state"
)

func peerSpecs() Collection {
	t := byName(client.KindPeer, state.Peers, func(p peers.Peer) string { return p.Name })
	t.status = func(s *state.Snapshot, k string) any { return peering.Status(s, k, time.Now()) }
	t.unsettled = func(c state.Change) bool {
		return slices.Contains([]state.Kind{
			state.Pairings.Kind(), state.PeerStreams.Kind(), state.Imports.Kind(), state.Exports.Kind(),
			state.Services.Kind(), state.NodeStatuses.Kind(),
		}, c.Kind)
	}
	t.beforeWrite = func(tx *state.Tx, _ acl.Identity, _ string, p peers.Peer) ([]string, error) {
		return nil, peering.CheckSpec(tx, p)
	}
	t.beforeRemove = func(tx *state.Tx, k string) error {
		peering.Unpair(tx, k)
		return nil
	}
	return t
}

func serviceExports() Collection {
	t := inNamespace(client.KindExport, state.Exports)
	t.key = func(parts []string) (catalog.Name, error) { return peers.ParseExportName(parts[0] + "/" + parts[1]) }
	t.beforeWrite = func(tx *state.Tx, _ acl.Identity, k catalog.Name, e peers.Export) ([]string, error) {
		if _, had := state.Exports.Get(tx, k); !had && state.Exports.Pending(tx) >= peers.MaxServices {
			return nil, &client.Error{Code: client.CodeConflict, Message: fmt.Sprintf("a mesh can have at most %d service exports", peers.MaxServices), Next: "delete one first"}
		}
		if tx.HasEgress(k, "") {
			return nil, apierr.BadField("name", "%s belongs to an egress rule and can't be exported: to export a single fixed host, define it as an external service", k.Short())
		}
		return nil, nil
	}
	return t
}
