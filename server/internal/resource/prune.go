package resource

import (
	"cmp"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/apierr"
	"github.com/meshd/meshd/server/state"
)

// reviewConnected rejects a prune that would lock out connected hosts, unless the request allows that.
func (t *Transaction) reviewConnected(set string, members []client.Ref) error {
	var connected []string

	for _, member := range members {
		if member.Kind != client.KindNode {
			continue
		}

		lease, leased := state.Leases.Get(t.tx.Snapshot(), member.Parts[0])
		if leased && !lease.Value.Lost {
			connected = append(connected, member.Parts[0])
		}
	}

	if len(connected) == 0 {
		return nil
	}

	if !t.pruneConnected {
		return &client.Error{
			Code:    client.CodeConflict,
			Message: "cannot prune nodes whose hosts are connected: " + apierr.SomeOf(connected),
			Next:    "nothing was changed; keep these nodes in the set, stop their hosts first, or use --prune-connected to lock them out (in Ansible, refuse_connected: false)",
		}
	}

	t.warnf("this prune locks out connected hosts, which keep their last configuration: %s; to undo it, apply their nodes to set %s again within %.0f hours",
		apierr.SomeOf(connected), set, state.PruneGrace.Hours())

	return nil
}

// prune deletes a member of a set. For a node, it records the host, so that the set can readmit it.
func (t *Transaction) prune(set string, kind Collection, member client.Ref) error {
	if member.Kind != client.KindNode {
		return t.remove(kind, member, client.AnyRevision)
	}

	name := member.Parts[0]
	pruned, hasHost := state.NewPrunedNode(t.tx, name, set, t.registry.cfg.Now())

	if err := t.remove(kind, member, client.AnyRevision); err != nil || !hasHost {
		return err
	}

	return state.PrunedNodes.Put(t.tx, name, pruned)
}

// undoPrune lets the host of a pruned node reconnect, if the node was just applied to the set that pruned it. The node becomes a forgotten
// one, so a new host can still claim the name if the old one is gone.
func (t *Transaction) undoPrune(set string, member client.Ref) error {
	if member.Kind != client.KindNode {
		return nil
	}

	name := member.Parts[0]

	pruned, ok := state.UndoablePrune(t.tx.Snapshot(), name, t.registry.cfg.Now())
	if !ok {
		return nil
	}

	state.PrunedNodes.Delete(t.tx, name)

	if pruned.Set != set || pruned.SetDeletedBy != "" && pruned.SetDeletedBy != t.caller.Who.String() {
		t.warnf("node %s was pruned from a different set, so its previous host needs a new join token", name)
		return nil
	}

	node, _ := state.Nodes.Get(t.tx, name)

	obstacle := readmissionObstacle(t.caller.Who, node.Value, pruned)
	if obstacle != "" {
		t.warnf("the host of pruned node %s stays locked out: %s", name, obstacle)
		return state.PrunedNodes.Put(t.tx, name, pruned) // a later apply may qualify
	}

	t.warnf("node %s was pruned, and its previous host can now reconnect; if you meant a different host, delete the node and apply it again", name)

	return state.ForgottenNodes.Put(t.tx, name, pruned.Host)
}

// readmissionObstacle returns why a caller can't give a node back to its pruned host, or "".
func readmissionObstacle(who acl.Identity, node catalog.Node, pruned state.PrunedNode) string {
	err := cmp.Or(
		acl.Authorize(who, acl.Request{Verb: acl.Write, Resource: acl.JoinTokens, Name: node.Name}),
		MayGive(who, slices.Concat(node.Services, pruned.Services)),
	)
	if err != nil {
		return "only a user who could create its join token can readmit it, by applying the set again: " + err.Error()
	}

	sponsor := pruned.Host.Identity.Sponsor
	added := slices.DeleteFunc(slices.Clone(node.Services), func(pattern string) bool { return slices.Contains(pruned.Services, pattern) })

	service := sponsor.Lacks(added)
	if service != "" {
		return "it would gain " + service + ", but it was admitted by " + sponsor.Name + ", which lacked write access to that service"
	}

	return ""
}

// reservePruned keeps a deleted set's pruned hosts from passing to the next user of the set's name.
func (t *Transaction) reservePruned(set string, members []client.Ref) error {
	names := state.PrunedNodes.Keys(t.tx) // without those that this transaction has pruned

	for _, member := range members {
		if member.Kind == client.KindNode {
			names = append(names, member.Parts[0])
		}
	}

	for _, name := range names {
		pruned, _ := state.PrunedNodes.Get(t.tx.Peek(), name)
		if pruned.Value.Set != set || pruned.Value.SetDeletedBy != "" {
			continue
		}

		pruned.Value.SetDeletedBy = t.caller.Who.String()
		if err := state.PrunedNodes.Put(t.tx, name, pruned.Value); err != nil {
			return err
		}
	}

	return nil
}

// finalizePrune deletes the record of a pruned node, so that its host can't return. Other nodes add no key to the transaction.
func finalizePrune(tx *state.Tx, name string) {
	if _, ok := state.PrunedNodes.Get(tx.Peek(), name); ok {
		state.PrunedNodes.Delete(tx, name)
	}
}
