package topic

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/state"
)

// itemStaleCallers is the item in the traffic topic that lists the certificate keys of a service's allowed callers on stale nodes. The
// service's proxies use it to end a dead host's sessions, which may hold locks. Keys reveal neither node names nor addresses.
const itemStaleCallers = "stale-callers"

// maxStaleLeaves bounds the size and the cost of those items. A key is needed only in the first minute after its host has failed, so
// the nodes that became stale most recently have priority.
const maxStaleLeaves = 512

// staleLeaf is a service certificate on a stale node.
type staleLeaf struct {
	id  spiffe.ID
	key ca.Hash
}

// staleCallers tracks the certificates on stale nodes. Hub.mu guards it.
type staleCallers struct {
	access *policySets
	since  map[string]time.Time // by stale node
	leaves []staleLeaf
}

func newStaleCallers(access *policySets) *staleCallers {
	t := &staleCallers{access: access, since: map[string]time.Time{}}
	t.reload()

	return t
}

// reload reads all leases from the current snapshot.
func (t *staleCallers) reload() {
	clear(t.since)

	for node, lease := range state.Leases.All(t.access.snapshot) {
		if lease.Value.Lost {
			t.since[node] = lease.Value.Since
		}
	}

	t.leaves = t.newestLeaves()
}

// update applies changes, and reports whether the certificates have changed.
func (t *staleCallers) update(changes []state.Change) bool {
	if !slices.ContainsFunc(changes, t.affectedBy) {
		return false
	}

	before := t.leaves
	t.reload()

	return !slices.Equal(before, t.leaves)
}

func (t *staleCallers) affectedBy(c state.Change) bool {
	if node, ok := state.Leases.Key(c); ok {
		lease, _ := state.Leases.Get(t.access.snapshot, node)
		_, wasStale := t.since[node]

		return lease.Value.Lost != wasStale
	}

	leaf, isLeaf := state.Leaves.Key(c)
	_, onStaleNode := t.since[leaf.Node]

	return isLeaf && onStaleNode
}

func (t *staleCallers) newestLeaves() (leaves []staleLeaf) {
	nodes := slices.SortedFunc(maps.Keys(t.since), func(a, b string) int {
		return cmp.Or(t.since[b].Compare(t.since[a]), cmp.Compare(a, b))
	})

	for _, node := range nodes {
		for key, leaf := range t.access.snapshot.LeavesOf(node) {
			if len(leaves) == maxStaleLeaves {
				return leaves
			}

			if leaf.Value.ID.Kind == spiffe.KindService {
				leaves = append(leaves, staleLeaf{id: leaf.Value.ID, key: key.Key})
			}
		}
	}

	return leaves
}

// keysFor returns the value of itemStaleCallers for a service.
func (t *staleCallers) keysFor(destination catalog.Name) (keys []ca.Hash) {
	if len(t.leaves) == 0 {
		return nil
	}

	policy := t.access.policy(destination)
	for _, leaf := range t.leaves {
		if policy.MayAllow(leaf.id) {
			keys = append(keys, leaf.key)
		}
	}

	return keys
}

// touchStaleCallers applies changes to leases and certificates. mu is held.
func (t *serviceSets) touchStaleCallers(changes []state.Change) {
	if !t.stale.update(changes) {
		return
	}

	for service := range t.traffic {
		t.fillTraffic(service)
	}
}
