package enroll

import (
	"time"

	"google.golang.org/grpc/codes"

	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/internal/rpcerr"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/state"
)

// takeOver revokes the certificates of a stale node's host, and clears what that host left behind. The caller has checked that the new
// host's rule or token created the node.
func takeOver(tx *state.Tx, n joinRequest, old state.NodeIdentity) error {
	if state.NodeRevoked(tx, n.node) {
		return rpcerr.Revoked(n.node)
	}
	if is, _ := presenceOf(tx, n.node); is == hostPresent || is == hostConnecting && n.now.Sub(old.Since) < connectGrace {
		return rpcerr.Refuse(codes.Unavailable, meshpb.ReasonNotStale,
			"the name %s belongs to a node that is not stale yet: this host takes it over once the old host shuts down or its lease expires", n.node)
	}
	if lease, _ := state.Leases.Get(tx, n.node); lease.Value.Lost && !lease.Value.Goodbye && groupQuarantined(tx.Snapshot(), old.Origin) {
		return rpcerr.Refuse(codes.Unavailable, meshpb.ReasonNotStale,
			"node %s is stale, but its host may only be partitioned, because other nodes of its group are quarantined: this host takes it over once the quarantine ends", n.node)
	}
	switch revoked, err := revokePredecessor(tx, n, old); {
	case err != nil:
		return err
	case !revoked:
		return rpcerr.Refuse(codes.ResourceExhausted, meshpb.ReasonNotStale,
			"cannot take over node %s, because too many certificates are revoked already: wait until some expire, or delete the node", n.node)
	}
	tx.RemoveDrains(n.node)
	state.NodeAnswers.Delete(tx, n.node)
	return nil
}

// awaitsName reports whether a host that can't take over a name should keep trying, because the name's ephemeral node is about to be
// forgotten. No one restarts the agent of a host in an autoscaling group.
func awaitsName(tx *state.Tx, node string, token acl.JoinToken, old state.NodeIdentity) bool {
	is, _ := presenceOf(tx, node)
	unattended := token.Reusable() || token.IsProof()
	return unattended && old.Origin.ForgetAfter > 0 && (token.Takeover || is != hostPresent && is != hostConnecting)
}

// groupQuarantined reports whether any node that a join rule or token admitted is quarantined. Callers' reports may then be the only reason why
// the group's other nodes are stale, and a takeover can't be undone. Other groups don't count, so that they can't keep recreated hosts out.
func groupQuarantined(s *state.Snapshot, group state.Origin) bool {
	for node, lease := range state.Leases.All(s) {
		if lease.Value.Quarantined.IsZero() {
			continue
		}
		if host, _ := state.HostOf(s, node); host.Origin.Same(group) {
			return true
		}
	}
	return false
}

// revokePredecessor revokes all certificates of the host that had a node's name. It reports false if the list of revoked keys has no room.
func revokePredecessor(tx *state.Tx, n joinRequest, old state.NodeIdentity) (bool, error) {
	s, key := tx.Snapshot(), state.TakeoverKey(n.node)
	before, _ := state.Revocations.Get(tx, key)
	r := state.Revocation{Joined: []time.Time{old.Since}, Time: n.now, By: old.Account(), Reason: "a recreated host took over the name"}
	added := len(s.RevokedBy(key, r))
	for _, leaf := range s.LeavesOf(n.node) { // earlier hosts stay listed only while they have certificates
		if joined := leaf.Value.Joined; before.Value.Covers(joined) && !r.Covers(joined) {
			r.Joined = append(r.Joined, joined)
		}
	}
	if !s.RevocationBudget().Reserve(old, added) {
		return false, nil
	}
	return true, state.Revocations.Put(tx, key, r)
}
