package pki

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"
	"unicode"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
)

const (
	// maxRevoked is how many keys fit in one topic item, which is limited to 1 MiB.
	maxRevoked = 20000
	maxReason  = 256
	// keepExpired is longer than a busy TCP session can outlive its certificate, allowing for clock skew.
	keepExpired = 2 * time.Hour
)

// Revoke revokes one leaf of a service, or a node with all its leaves. The node may have been deleted or forgotten.
func (p PKI) Revoke(ctx context.Context, by string, req client.RevokeRequest) (client.Revoked, error) {
	switch {
	case (req.Node == "") == (req.Serial == ""):
		return client.Revoked{}, refusal(client.CodeInvalid, "see meshctl ca leaves", "specify either a node or a serial number")
	case len(req.Reason) > maxReason || strings.ContainsFunc(req.Reason, unicode.IsControl):
		return client.Revoked{}, refusal(client.CodeInvalid, "", "the reason must be one line of at most %d bytes", maxReason)
	}
	fresh, err := p.State.Fresh(ctx) // the commit does not check the leaves that were read
	if err != nil {
		return client.Revoked{}, err
	}
	// Revoke the tokens first, because a revoked host's agent immediately tries the one on its disk.
	tokens, err := p.revokeJoinTokens(ctx, fresh, req.Node)
	if err != nil {
		return client.Revoked{}, err
	}
	key := state.LeafKey{Node: req.Node}
	var r state.Revocation
	at, err := p.State.Update(ctx, func(tx *state.Tx) (err error) {
		s := tx.Snapshot()
		r = state.Revocation{Time: time.Now().UTC(), By: by, Reason: req.Reason}
		if req.Serial != "" {
			key, err = findLeaf(s, req.Serial)
		} else if r.Joined, err = revokeIdentity(tx, req.Node); err == nil && len(r.Joined) == 0 {
			return neverJoined(s, req.Node, tokens)
		} else if err == nil {
			err = revokeHost(tx, req.Node, r)
		}
		if before, again := state.Revocations.Get(tx, key); err != nil || again && !before.Value.NodeDeleted && len(before.Value.Joined) == len(r.Joined) {
			return err
		}
		if err := CheckRevocationLimit(s, len(s.RevokedBy(key, r))); err != nil {
			return err
		}
		return state.Revocations.Put(tx, key, r)
	})
	if err != nil {
		return client.Revoked{}, err
	}
	s := p.State.Updated(ctx)
	out := client.Revoked{Position: at, Certificates: []client.Certificate{}, JoinTokens: tokens}
	if req.Node != "" && len(r.Joined) == 0 {
		out.Warnings = []string{"no host has joined as node " + req.Node + ", so only its join tokens were revoked; a host can still join with a join rule or a new token"}
		return out, nil
	}
	for _, k := range s.RevokedBy(key, r) {
		leaf, _ := state.Leaves.Get(s, state.LeafKey{Node: key.Node, Key: k})
		out.Certificates = append(out.Certificates, certificate(key.Node, leaf.Value, true))
	}
	sortCertificates(out.Certificates)
	if req.Node != "" {
		out.Warnings = append(p.unrecorded(s, req.Node), reusableTokenWarning(fresh, req.Node)...)
	}
	return out, nil
}

// CheckRevocationLimit returns an error if the list of revoked keys has no room for more.
func CheckRevocationLimit(s *state.Snapshot, added int) error {
	total := len(s.RevokedKeys()) + added
	if total > maxRevoked {
		return refusal(client.CodeTooLarge, "delete the nodes, then run meshctl ca rotate --emergency", "%d certificates would be revoked, but the limit is %d", total, maxRevoked)
	}

	return nil
}

// findLeaf looks up a leaf by serial number, in the format printed by meshctl, the audit log or openssl.
func findLeaf(s *state.Snapshot, serial string) (state.LeafKey, error) {
	want := strings.TrimLeft(strings.NewReplacer("serial=", "", "0x", "", ":", "").Replace(strings.ToLower(strings.TrimSpace(serial))), "0")
	for key, leaf := range state.Leaves.All(s) {
		switch {
		case leaf.Err != nil || leaf.Value.Serial != want:
		case leaf.Value.ID.Kind == spiffe.KindNode:
			return key, refusal(client.CodeConflict, shell.Command("meshctl ca revoke node %s", key.Node), "this is the node certificate of %s, so the whole node must be revoked: anyone who has it may have used it to obtain other certificates", key.Node)
		default:
			return key, nil
		}
	}
	return state.LeafKey{}, refusal(client.CodeNotFound, "see meshctl ca leaves", "no unexpired certificate issued to a host has the serial number %.80q", serial)
}

// revokeIdentity removes a node's keys and lease, and returns the times at which its hosts joined.
func revokeIdentity(tx *state.Tx, node string) ([]time.Time, error) {
	before, _ := state.Revocations.Get(tx, state.LeafKey{Node: node})
	joined := slices.Clone(before.Value.Joined)
	for _, leaf := range tx.Snapshot().LeavesOf(node) {
		joined = append(joined, leaf.Value.Joined)
	}
	if forgotten, ok := state.ForgottenNodes.Get(tx, node); ok {
		joined = append(joined, forgotten.Value.Identity.Since)
	}
	if pruned, ok := state.PrunedNodes.Get(tx, node); ok {
		joined = append(joined, pruned.Value.Host.Identity.Since)
	}
	if identity, ok := state.NodeIdentities.Get(tx, node); ok {
		joined, identity.Value.Keys = append(joined, identity.Value.Since), nil
		state.Leases.Delete(tx, node)
		if err := state.NodeIdentities.Put(tx, node, identity.Value); err != nil {
			return nil, err
		}
	}
	slices.SortFunc(joined, time.Time.Compare)
	return slices.CompactFunc(joined, time.Time.Equal), nil
}

// neverJoined refuses to revoke a node without a host, unless it had join tokens.
func neverJoined(s *state.Snapshot, node string, tokens int) error {
	switch _, exists := state.Nodes.Get(s, node); {
	case tokens > 0:
		return nil
	case exists:
		return refusal(client.CodeConflict, "", "no host has joined as node %s, and it has no unused join token, so there is nothing to revoke", node)
	default:
		return noNode(s, node)
	}
}

// unrecorded warns if a node may have valid leaves from before the servers recorded them.
func (p PKI) unrecorded(s *state.Snapshot, node string) []string {
	first := time.Now()
	for key, rec := range state.Leaves.All(s) {
		leaf := rec.Value
		if key.Node == node && leaf.ID.Kind == spiffe.KindNode && leaf.Signed.Sub(leaf.Joined) < joinTimeout {
			return nil // the node's first leaf is on record
		}
		if leaf.Signed.Before(first) {
			first = leaf.Signed
		}
	}
	until := first.Add(p.Factory.Config.Lifetimes().TTL(spiffe.KindService))
	if until.Before(time.Now()) {
		return nil
	}
	return []string{fmt.Sprintf("an earlier version may have signed unrecorded certificates for node %s, which stay valid until %s: to invalidate them now, run meshctl ca rotate --emergency",
		node, until.UTC().Format(time.RFC3339))}
}

// Certificates returns a node's unexpired leaves. If node is empty, it returns the leaves of every node that is not forgotten.
func Certificates(s *state.Snapshot, node string, now time.Time) (client.Certificates, error) {
	leaves := state.Leaves.All(s)
	if node != "" {
		leaves = s.LeavesOf(node)
	}
	trust, rotated := state.Trusts.Get(s, state.Singleton{})
	revoked, all := ca.Bundle{}.Revoke(s.RevokedKeys()...), []client.Certificate{}
	for key, leaf := range leaves {
		if leaf.Value.Expires.After(now) && (node != "" || !s.Forgotten(key.Node)) {
			cert := certificate(key.Node, leaf.Value, revoked.IsRevoked(key.Key))
			cert.RootRemoved = rotated && trust.Err == nil && !leaf.Value.Root.IsZero() && !trust.Value.Trusts(leaf.Value.Root)
			all = append(all, cert)
		}
	}
	if _, ok := state.Nodes.Get(s, node); !ok && node != "" && len(all) == 0 {
		return client.Certificates{}, noNode(s, node)
	}
	sortCertificates(all)
	return client.Certificates{Certificates: all}, nil
}

func certificate(node string, l state.Leaf, revoked bool) client.Certificate {
	return client.Certificate{Serial: l.Serial, ID: l.ID.String(), Node: node, Signed: l.Signed, Expires: l.Expires, Revoked: revoked}
}

// sortCertificates puts the newest of each identity first.
func sortCertificates(all []client.Certificate) {
	slices.SortFunc(all, func(a, b client.Certificate) int {
		return cmp.Or(cmp.Compare(a.Node, b.Node), cmp.Compare(a.ID, b.ID), b.Signed.Compare(a.Signed))
	})
}

// sweep removes records that are no longer needed.
func (p PKI) sweep(ctx context.Context, s *state.Snapshot) (time.Duration, error) {
	over := func(t time.Time) bool { return time.Since(t) > keepExpired }
	return sweepInterval, errors.Join(
		remove(ctx, p.State, s, state.Leaves, func(_ state.LeafKey, l state.Leaf) bool { return over(l.Expires) }),
		remove(ctx, p.State, s, state.Revocations, func(key state.LeafKey, r state.Revocation) bool {
			host, joined := state.HostOf(s, key.Node)
			// Deleting a revoked node doesn't reopen its name to join rules.
			lifted := !key.Key.IsZero() || r.Readmitted
			if joined {
				lifted = !r.Covers(host.Since)
			}
			return over(r.Time) && len(s.RevokedBy(key, r)) == 0 && lifted
		}),
		remove(ctx, p.State, s, state.PrunedNodes, func(_ string, node state.PrunedNode) bool { return node.Expired(time.Now()) }),
		// A restore brings the first CA back, with its keys.
		remove(ctx, p.State, s, state.Authorities, func(string, json.RawMessage) bool { return state.Trusts.Len(s) > 0 }),
		remove(ctx, p.State, s, state.CADrills, func(_ state.Singleton, d state.CADrill) bool { return time.Since(d.Started) > sweepInterval }),
	)
}

// remove deletes the records in s for which useless returns true, unless they have changed since s.
func remove[K comparable, V any](ctx context.Context, st *state.State, s *state.Snapshot, table state.Table[K, V], useless func(K, V) bool) error {
	var keys []K
	for key, rec := range table.All(s) {
		if rec.Err == nil && useless(key, rec.Value) {
			keys = append(keys, key)
		}
	}
	for chunk := range slices.Chunk(keys, store.MaxKeys/2) {
		_, err := st.Update(ctx, func(tx *state.Tx) error {
			for _, key := range chunk {
				then, _ := table.Get(s, key)
				if now, _ := table.Get(tx, key); slices.Equal(now.Raw, then.Raw) {
					table.Delete(tx, key)
				}
			}
			return nil
		})
		if err != nil {
			return err
		}
	}
	return nil
}
