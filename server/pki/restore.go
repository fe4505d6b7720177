package pki

import (
	"slices"
	"time"

	"github.com/meshd/meshd/server/state"
)

// RevokeInRestore revokes the hosts in revocation.Joined as Revoke does, but in the state that a restore is about to activate. Only the
// live state has their identities. The caller must use CheckRevocationLimit.
func RevokeInRestore(tx *state.Tx, live *state.Snapshot, node string, revocation state.Revocation) error {
	state.RevokeJoinTokens(tx, tx.Snapshot().PendingJoinTokens(node, revocation.Time))

	var machines []string

	host, _ := state.LastHostOf(live, node)
	if host.Attested != "" && revocation.Covers(host.Since) {
		machines = append(machines, host.Attested)
	}

	for hash, record := range live.JoinTokensOf(node) {
		proof := record.Value
		if proof.Machine != "" && proof.Used != nil && revocation.Covers(*proof.Used) {
			machines = append(machines, hash)
		}
	}

	for _, machine := range machines {
		if err := state.RevokedProofs.Put(tx, machine, state.RevokedProof{Node: node, Time: revocation.Time}); err != nil {
			return err
		}
	}

	key := state.LeafKey{Node: node}
	earlier, _ := state.Revocations.Get(tx, key)

	joined := slices.Concat(earlier.Value.Joined, revocation.Joined)
	slices.SortFunc(joined, time.Time.Compare)
	revocation.Joined = slices.CompactFunc(joined, time.Time.Equal)

	return state.Revocations.Put(tx, key, revocation)
}
