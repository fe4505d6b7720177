package state

import (
	"time"

	"github.com/meshd/meshd/catalog"
)

// PruneGrace is how long a set can undo the pruning of a node.
const PruneGrace = 24 * time.Hour

// A PrunedNode records the host of a node that a set has pruned. It admits no host by itself. See server/internal/restore/DESIGN.md.
type PrunedNode struct {
	Set  string    `json:"set"`
	Time time.Time `json:"time"`
	// SetDeletedBy is the caller that deleted the set, if any. Another caller's set with that name is a different set.
	SetDeletedBy string `json:"set_deleted_by,omitempty"`
	// Services are the patterns that the node was allowed to run.
	Services []string `json:"services,omitempty"`
	// Host moves to ForgottenNodes when the prune is undone. Its Node is zero.
	Host ForgottenNode `json:"host"`
}

// PrunedNodes is keyed by node.
var PrunedNodes = byName[PrunedNode]("pruned-node")

// Expired reports whether it is too late to undo the prune.
func (p PrunedNode) Expired(now time.Time) bool {
	return now.Sub(p.Time) >= PruneGrace
}

// NewPrunedNode returns the record to store for a node that is about to be pruned. It reports false if the node has no host that may return.
func NewPrunedNode(tx *Tx, name, set string, now time.Time) (PrunedNode, bool) {
	node, exists := Nodes.Get(tx, name)
	if !exists || node.Err != nil {
		return PrunedNode{}, false
	}

	if _, joined := HostOf(tx.base, name); !joined {
		// The set may have recreated the node without readmitting its host. The original deadline still applies.
		earlier, ok := PrunedNodes.Get(tx.base, name)
		return earlier.Value, ok && earlier.Value.Set == set
	}

	// Reading through tx makes a concurrent join or revocation conflict with the prune.
	host, _ := HostOf(tx, name)
	if len(host.Keys) == 0 || tx.base.HostRevoked(name, host.Since) {
		return PrunedNode{}, false
	}

	return PrunedNode{Set: set, Time: now.UTC(), Services: node.Value.Services, Host: hostTombstone(tx.base, name, now)}, true
}

// hostTombstone returns the tombstone that lets a node's host rejoin, without the node's record.
func hostTombstone(s *Snapshot, name string, now time.Time) ForgottenNode {
	if s.Forgotten(name) {
		forgotten, _ := ForgottenNodes.Get(s, name)
		forgotten.Value.Node = catalog.Node{}

		return forgotten.Value
	}

	scratch := newTx(s) // never committed: the leader removes a deleted node's drains later
	tombstone := scratch.newForgottenNode(name, now)
	tombstone.Drain, tombstone.InstanceDrains = scratch.RemoveDrains(name)

	return tombstone
}

// UndoablePrune returns the record of a pruned node, unless it has expired, or its host was revoked or replaced. Stored data can still have
// a record of such a host.
func UndoablePrune(s *Snapshot, name string, now time.Time) (PrunedNode, bool) {
	record, ok := PrunedNodes.Get(s, name)
	if !ok || record.Err != nil || record.Value.Expired(now) {
		return PrunedNode{}, false
	}

	joined := record.Value.Host.Identity.Since

	return record.Value, !s.HostRevoked(name, joined) && !HostReplaced(s, name, joined)
}

// LastHostOf is like HostOf, but also returns the host of a pruned node.
func LastHostOf(r Reader, node string) (NodeIdentity, bool) {
	if host, ok := HostOf(r, node); ok {
		return host, true
	}

	pruned, ok := PrunedNodes.Get(r, node)

	return pruned.Value.Host.Identity, ok
}

// HostRevoked reports whether an operator or a takeover has revoked the host that joined under a node's name at the given time.
func (s *Snapshot) HostRevoked(node string, joined time.Time) bool {
	revocation, _ := Revocations.Get(s, LeafKey{Node: node})
	return revocation.Err != nil || revocation.Value.Covers(joined) || s.TakenOver(node, joined)
}

// HostReplaced reports whether another host has had a node's name after the one that joined at the given time. If the name has no host, it
// relies on certificate records, which survive deletions and restores until they expire.
func HostReplaced(s *Snapshot, node string, joined time.Time) bool {
	if current, ok := HostOf(s, node); ok && !current.Since.IsZero() {
		return !current.Since.Equal(joined)
	}

	for _, leaf := range s.LeavesOf(node) {
		if leaf.Value.Joined.After(joined) {
			return true
		}
	}

	return false
}
