package resource

import (
	"fmt"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/state"
)

// survivingTokenWarning warns that deleting a node doesn't revoke the reusable token that admitted its host.
func survivingTokenWarning(s *state.Snapshot, node string) []string {
	host, _ := state.LastHostOf(s, node)
	if host.Origin.Token == "" {
		return nil
	}
	for _, rec := range state.JoinTokens.All(s) {
		if t := rec.Value; t.Reusable() && t.Accessor == host.Origin.Token && t.Pending(time.Now()) {
			return []string{fmt.Sprintf("node %s joined with a reusable token that is still valid, so its host can join again if its data_dir is cleared: to prevent that, run %s",
				node, shell.Command("meshctl token join revoke %s", t.Accessor))}
		}
	}
	return nil
}

// revokeWithNode makes deleting a node revoke any credentials that could readmit its host. That also works for a forgotten or pruned node,
// and for a deleted one whose certificates are still valid. Transaction.revokeDeleted revokes those.
func revokeWithNode(t *table[string, catalog.Node]) {
	t.beforeRemove = func(tx *state.Tx, name string) error {
		state.RevokeJoinTokens(tx, tx.Snapshot().PendingJoinTokens(name, time.Now()))
		finalizePrune(tx, name)
		_, err := tx.DeleteForgotten(name)
		return err
	}
	t.removeHidden = func(tx *state.Tx, name string) (bool, error) {
		_, forgotten := state.ForgottenNodes.Get(tx, name)
		_, pruned := state.PrunedNodes.Get(tx, name)
		if !forgotten && !pruned && len(unrevokedLeaves(tx.Snapshot(), name)) == 0 {
			return false, nil
		}
		return true, t.beforeRemove(tx, name)
	}
	check := t.beforeWrite
	t.beforeWrite = func(tx *state.Tx, who acl.Identity, name string, n catalog.Node) ([]string, error) {
		// The leader removes a deleted node's identity a moment later. A node that is recreated first must not inherit it.
		if s := tx.Snapshot(); !s.Has(state.Nodes.Path(name)) && s.Has(state.NodeIdentities.Path(name)) {
			state.NodeIdentities.Delete(tx, name)
			state.NodeStatuses.Delete(tx, name)
		}
		finalizePrune(tx, name) // if a set is writing the node, undoPrune decides afterward
		warnings, err := check(tx, who, name, n)
		if s := tx.Snapshot(); s.Forgotten(name) && !s.Has(state.Nodes.Path(name)) {
			warnings = append(warnings, fmt.Sprintf("node %s was forgotten, and its host can still rejoin and run these services: if you meant a different host, run %s and create the node again",
				name, shell.Command("meshctl delete node %s", name)))
		}
		return warnings, err
	}
}
