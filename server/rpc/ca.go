package rpc

import (
	"context"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"time"
	"unicode"

	"google.golang.org/grpc/codes"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/pki/rotation"
	"github.com/meshd/meshd/server/state"
)

const topicCA = "ca"

// Acknowledge implements meshpb.MeshServer.
func (s *Server) Acknowledge(ctx context.Context, req *meshpb.AcknowledgeRequest) (*meshpb.AcknowledgeResponse, error) {
	c, err := s.authenticate(ctx, acl.Sync)
	if err != nil {
		return nil, err
	}
	if !s.limits.allowSign(c.node) {
		return nil, s.refuse(codes.ResourceExhausted, meshpb.ReasonTooMany, "node %s calls too often: try again in a second", c.node)
	}
	answer := rotation.Answer{Step: req.GetStep(), Unfinished: strings.Map(func(r rune) rune {
		if !unicode.IsPrint(r) {
			return '?'
		}
		return r
	}, fmt.Sprintf("%.400s", req.GetUnfinished()))}
	_, err = s.state.Update(ctx, func(tx *state.Tx) error {
		if err := s.admit(tx, c); err != nil || answer.Step == "" || answer.Step != tx.Snapshot().CAStep().ID {
			return err
		}
		return state.NodeAnswers.Put(tx, c.node, answer)
	})
	return &meshpb.AcknowledgeResponse{}, s.storeError(err, "record the answer of node "+c.node)
}

// touchCA applies changes to the topic ca. mu is held.
func (t *topics) touchCA(changes []state.Change) {
	if slices.ContainsFunc(changes, func(c state.Change) bool {
		if key, ok := state.Leaves.Key(c); ok {
			_, revoked := state.Revocations.Get(t.snapshot, state.LeafKey{Node: key.Node})
			return revoked
		}
		return c.Kind == state.Trusts.Kind() || c.Kind == state.Revocations.Kind() || c.Kind == state.CADrills.Kind() || c.Kind == state.Pairings.Kind()
	}) {
		t.fillCA()
	}
}

// maxRevoked keys fit one item. An agent that gets more than 1 MiB in one ends its stream.
const maxRevoked = 24_000

func (t *topics) fillCA() {
	items := map[string]any{}
	if step := t.snapshot.CAStep(); step.ID != "" {
		roots := t.authority.Bundle()
		if trust, ok := state.Trusts.Get(t.snapshot, state.Singleton{}); ok {
			roots, _ = trust.Value.Bundle(t.trustDomain) // without roots, no host can do the step
		}
		step.Roots = roots.Hash(t.trustDomain)
		items["step"] = step
	}
	revoked := t.snapshot.RevokedKeys()
	if revoked = append(revoked, t.snapshot.RevokedByPeers(maxRevoked-len(revoked))...); len(revoked) > 0 {
		items["revoked"] = revoked
	}
	t.ca.refill(t.revision(), func(put func(string, []byte, uint64)) {
		for key, value := range items {
			raw, err := json.Marshal(value)
			if err != nil {
				t.log.Error("an item of the CA can't be encoded", slog.String("key", key), slog.Any("error", err))
				continue
			}
			put(key, raw, t.revision())
		}
	})
}

// knows reports whether the caller's certificate belongs to the host that has its node's name.
func (s *Server) knows(identity state.NodeIdentity, c caller) bool {
	if slices.Contains(identity.Keys, c.key) {
		return true
	}
	snapshot := s.state.Snapshot()
	trust, rotated := state.Trusts.Get(snapshot, state.Singleton{})
	if key, err := ca.ParseHash(c.key); err == nil { // a restore keeps the leaves, and not the identity
		if leaf, ok := state.Leaves.Get(snapshot, state.LeafKey{Node: c.node, Key: key}); ok && (rotated || leaf.Value.Joined.After(identity.Since)) {
			return leaf.Value.ID.Kind == spiffe.KindNode && leaf.Value.Joined.Equal(identity.Since)
		}
	}
	if r := trust.Value.Rotation; r.Running() && r.Emergency {
		return false // whoever has the old root can sign what it likes, and would trade it for a new certificate
	}
	// The host before was last signed for before this one joined, give or take
	// the clocks of two servers, which is what Backdate allows for.
	return c.signed.After(identity.Since.Add(ca.Backdate))
}

// rooted refuses a caller whose root has left since its handshake.
func (s *Server) rooted(c caller) error {
	if trust, _ := state.Trusts.Get(s.state.Snapshot(), state.Singleton{}); trust.Value.Serial == 0 || c.chain == nil {
		return nil
	}
	roots := s.authority.Bundle()
	hash := roots.Hash(s.config.TrustDomain)
	if checked := c.roots.Load(); checked != nil && *checked == hash {
		return nil
	}
	if _, _, err := ca.VerifyPeer(roots, c.chain.DER(), time.Now(), x509.ExtKeyUsageClientAuth, ca.AcceptAny); err != nil {
		return s.refuse(codes.Unauthenticated, meshpb.ReasonNoIdentity, "node %s must connect again with a newer certificate: %v", c.node, err)
	}
	c.roots.Store(&hash)
	return nil
}

func (s *Server) refuseRevoked(node string) error {
	return s.refuse(codes.PermissionDenied, meshpb.ReasonNodeRevoked,
		"node %s was revoked: only a token of %s admits a host under this name",
		node, shell.Command("meshctl token join --node %s --replace", node))
}

// pins returns the hashes of the roots by which a host may know this mesh, the present one first.
func (s *Server) pins() []ca.Hash {
	all := []ca.Hash{s.authority.Bundle().Hash(s.config.TrustDomain)}
	trust, _ := state.Trusts.Get(s.state.Snapshot(), state.Singleton{})
	for _, roots := range trust.Value.Pins(s.config.TrustDomain) {
		if pin := roots.Hash(s.config.TrustDomain); pin != all[0] {
			all = append(all, pin)
		}
	}
	return all
}
