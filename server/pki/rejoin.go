package pki

import (
	"context"
	"slices"
	"time"

	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
)

// joinTokenBatch leaves room in a transaction for the revocation itself.
const joinTokenBatch = store.MaxKeys / 2

// revokeJoinTokens revokes a node's join tokens in a snapshot, and returns how many there were. Terraform creates one in every plan, so
// they may not fit in one transaction.
func (p PKI) revokeJoinTokens(ctx context.Context, s *state.Snapshot, node string) (total int, err error) {
	for batch := range slices.Chunk(s.PendingJoinTokens(node, time.Now()), joinTokenBatch) {
		n := 0
		if _, err := p.State.Update(ctx, func(tx *state.Tx) error {
			n = state.RevokeJoinTokens(tx, batch)
			return nil
		}); err != nil {
			return total, err
		}
		total += n
	}
	return total, nil
}

// revokeHost keeps a revoked node's host from rejoining, whether by node attestation or as a forgotten or pruned node.
func revokeHost(tx *state.Tx, node string, r state.Revocation) error {
	if err := revokeProof(tx, node, r); err != nil {
		return err
	}
	state.PrunedNodes.Delete(tx, node)
	_, err := tx.DeleteForgotten(node)
	return err
}

// reusableTokenWarning warns if the host of a node joined with a reusable token that is still valid, because it may have kept a copy.
func reusableTokenWarning(s *state.Snapshot, node string) []string {
	host, _ := state.LastHostOf(s, node)
	for _, rec := range state.JoinTokens.All(s) {
		if t := rec.Value; t.Reusable() && t.Accessor == host.Origin.Token && t.Pending(time.Now()) {
			return []string{"node " + node + " joined with a reusable token, which its host could use to join under another name: to prevent that, run " +
				shell.Command("meshctl token join revoke %s", t.Accessor)}
		}
	}
	return nil
}

// revokeProof keeps join rules from admitting the node's latest host again, under any name.
func revokeProof(tx *state.Tx, node string, r state.Revocation) error {
	host, _ := state.LastHostOf(tx, node)
	attested := host.Attested
	for hash, rec := range tx.Snapshot().JoinTokensOf(node) { // the node may be deleted, or its identity may lack the hash
		if t := rec.Value; attested == "" && t.Machine != "" && t.Used != nil && t.Used.Equal(r.Joined[len(r.Joined)-1]) {
			attested = hash
		}
	}
	if _, again := state.RevokedProofs.Get(tx.Peek(), attested); again || attested == "" {
		return nil
	}
	return state.RevokedProofs.Put(tx, attested, state.RevokedProof{Node: node, Time: r.Time})
}
