package resource

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/explain"
	"github.com/meshd/meshd/server/internal/apierr"
	"github.com/meshd/meshd/server/peering"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
)

const (
	// revocationBatch is how many keys a transaction may have once revocations are added to it.
	revocationBatch = store.MaxKeys * 3 / 4
	// revocationTimeout limits the batches that follow a deletion, which continue if the client disconnects.
	revocationTimeout = time.Minute
)

// A nodeDeletion revokes the service certificates of the nodes that one request deletes. See DESIGN.md.
type nodeDeletion struct {
	time time.Time
	// hosts has the last host of each deleted node. It is zero if the servers no longer know the host.
	hosts map[string]state.NodeIdentity
	// revoked says that the request has revoked a certificate.
	revoked bool
}

// add records a node that is being deleted from s.
func (d *nodeDeletion) add(s *state.Snapshot, node string) {
	host, _ := state.LastHostOf(s, node)
	if holder := state.HolderOf(s, node); holder.Advertised != "" {
		host.Holder = holder
	}

	if d.hosts == nil {
		d.hosts = map[string]state.NodeIdentity{}
	}

	d.hosts[node] = host
}

// A revocationPlan divides the certificates that a nodeDeletion hasn't revoked yet.
type revocationPlan struct {
	revoke []state.LeafKey
	// shared describes the certificates that stay valid because another node uses them.
	shared []string
	// overflow lists the nodes whose certificates don't fit in the revocation list.
	overflow []string
}

func (d *nodeDeletion) plan(s *state.Snapshot) revocationPlan {
	var plan revocationPlan

	budget := s.RevocationBudget()
	remaining := map[spiffe.ID]remainingNodes{}

	for _, node := range slices.Sorted(maps.Keys(d.hosts)) {
		var keys []state.LeafKey

		host := d.hosts[node]
		recreated := s.Has(state.Nodes.Path(node))

		for key, leaf := range unrevokedLeaves(s, node) {
			if recreated && leaf.Signed.After(d.time) {
				continue
			}

			others, ok := remaining[leaf.ID]
			if !ok {
				others = d.remainingNodes(s, leaf.ID)
				remaining[leaf.ID] = others
			}

			if user := others.userOf(key.Key, leaf, host); user != "" {
				plan.shared = append(plan.shared, fmt.Sprintf(
					"certificate %s of node %s is not revoked, because node %s still uses it", leaf.Serial, node, user))
				continue
			}

			keys = append(keys, key)
		}

		switch {
		case len(keys) == 0:
		case budget.Reserve(host, len(keys)):
			plan.revoke = append(plan.revoke, keys...)
		default:
			plan.overflow = append(plan.overflow, node)
		}
	}

	slices.Sort(plan.shared)

	return plan
}

// unrevokedLeaves returns the service certificates that were issued to any host of a node, and are not revoked.
func unrevokedLeaves(s *state.Snapshot, node string) map[state.LeafKey]state.Leaf {
	leaves := map[state.LeafKey]state.Leaf{}

	for key, record := range s.LeavesOf(node) {
		if record.Value.ID.Kind == spiffe.KindService && !s.LeafRevoked(key, record.Value) {
			leaves[key] = record.Value
		}
	}

	return leaves
}

// remainingNodes indexes the nodes that still run a service after a deletion.
type remainingNodes struct {
	// byKey has the keys of their certificates for the service.
	byKey map[ca.Hash]string
	// byAddress has the nodes that were never issued such a certificate, by mesh address.
	byAddress map[string]joinedNode
}

type joinedNode struct {
	name   string
	joined time.Time
}

func (d *nodeDeletion) remainingNodes(s *state.Snapshot, id spiffe.ID) remainingNodes {
	nodes := remainingNodes{byKey: map[ca.Hash]string{}, byAddress: map[string]joinedNode{}}
	seen := map[string]bool{}

	for instance := range s.InstancesOf(catalog.Name{Namespace: id.Namespace, Name: id.Name}) {
		node := instance.Node
		if _, deleted := d.hosts[node]; deleted || seen[node] || !s.Has(state.Nodes.Path(node)) {
			continue
		}

		seen[node] = true
		hasOwn := false

		for key, record := range s.LeavesOf(node) {
			if record.Value.ID == id {
				nodes.byKey[key.Key] = node
				hasOwn = true
			}
		}

		if address := state.HolderOf(s, node).Advertised; !hasOwn && address != "" {
			host, _ := state.HostOf(s, node)
			nodes.byAddress[address] = joinedNode{name: node, joined: host.Since}
		}
	}

	return nodes
}

// userOf returns the remaining node that uses a certificate of a deleted host, or "". A host that joined again under
// another name may still have its old certificates. It then runs the service at the same address without a new one.
func (r remainingNodes) userOf(key ca.Hash, leaf state.Leaf, deleted state.NodeIdentity) string {
	if node, ok := r.byKey[key]; ok {
		return node
	}

	if renamed, ok := r.byAddress[deleted.Holder.Advertised]; ok && renamed.joined.After(leaf.Signed) {
		return renamed.name
	}

	return ""
}

func (d *nodeDeletion) write(tx *state.Tx, keys []state.LeafKey) error {
	for _, key := range keys {
		revocation := state.Revocation{
			Time: d.time.UTC(), By: d.hosts[key.Node].Account(), Reason: "its node was deleted", NodeDeleted: true,
		}
		if err := state.Revocations.Put(tx, key, revocation); err != nil {
			return err
		}
	}

	return nil
}

// revokeDeleted adds the revocations of the deleted nodes to the transaction, if they fit. Otherwise they are left to
// finishRevoking, because a larger transaction would rewrite the whole state.
func (t *Transaction) revokeDeleted() error {
	if len(t.deletion.hosts) == 0 {
		return nil
	}

	s := t.tx.Snapshot()
	t.deletion.time = time.Now()
	plan := t.deletion.plan(s)

	t.result.Warnings = append(t.result.Warnings, plan.shared...)

	if t.result.DryRun && len(plan.overflow) > 0 {
		t.warnf("the revocation list has no room for the certificates of these nodes: %s", apierr.SomeOf(plan.overflow))
	}

	if len(plan.revoke) == 0 {
		return nil
	}

	t.result.Warnings = append(t.result.Warnings, explain.EnvoyRevocation(s)...)

	if t.tx.Size()+len(plan.revoke) > revocationBatch {
		return nil
	}

	t.deletion.revoked = true

	return t.deletion.write(t.tx, plan.revoke)
}

// finishRevoking runs after the commit. It revokes the certificates that didn't fit in the transaction, or were issued
// during it, and returns an error if a deleted host can still make calls.
func (t *Transaction) finishRevoking(ctx context.Context) error {
	if len(t.deletion.hosts) == 0 {
		return nil
	}

	t.deletion.time = time.Now()

	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), revocationTimeout)
	defer cancel()

	st := t.registry.cfg.State
	plan := t.deletion.plan(st.Snapshot())

	for batch := range slices.Chunk(plan.revoke, revocationBatch) {
		position, err := st.Update(ctx, func(tx *state.Tx) error { return t.deletion.write(tx, batch) })
		if err != nil {
			return &client.Error{
				Code:    client.CodeUnknown,
				Message: "the change is stored, but some certificates of the deleted nodes were not revoked: " + apierr.From(err).Message,
				Next:    "delete the nodes again to finish",
			}
		}

		t.result.Position = position
		t.deletion.revoked = true
	}

	var problem string

	switch {
	case len(plan.overflow) > 0:
		problem = "the revocation list is full, so these deleted nodes keep valid certificates: " + apierr.SomeOf(plan.overflow)
	case t.deletion.revoked && peering.TruncatesRevocations(st.Snapshot()):
		problem = "the revocation list is too long for peer meshes, which may still accept the deleted nodes' certificates"
	default:
		return nil
	}

	return &client.Error{
		Code:    client.CodeTooLarge,
		Message: "the change is stored, but " + problem,
		Next:    "stop those hosts, or run meshctl ca rotate --emergency",
	}
}
