package rpc

import (
	"context"
	"crypto/x509"
	"errors"
	"log/slog"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/internal/rpcerr"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
)

const (
	// maxLeaves limits the recorded leaves per node, allowing more than four for each of maxRegistrations. The node's own renewals get
	// nodeReserve more.
	maxLeaves   = 10000
	nodeReserve = 100
	// maxUnrecorded limits the leaves waiting to be recorded while the disk is full.
	maxUnrecorded = 1 << 16
	recordRetry   = time.Second
)

type issued struct {
	key  state.LeafKey
	leaf state.Leaf
}

// issue signs a leaf for a host, and records it before the host gets it, so that it can be revoked.
func (s *issuer) issue(ctx context.Context, c caller, req ca.SignRequest) ([][]byte, error) {
	snapshot := s.state.Snapshot()
	if err := s.auth.admit(snapshot, c); err != nil {
		return nil, err
	}
	identity, _ := state.NodeIdentities.Get(snapshot, c.node)
	room := maxLeaves
	if req.ID.Kind == spiffe.KindNode {
		room += nodeReserve
		req.HostStamp = hostStamp(identity.Value)
	}
	if countLeaves(snapshot, c.node, identity.Value) >= room {
		return nil, rpcerr.Refuse(codes.ResourceExhausted, meshpb.ReasonTooMany,
			"node %s has reached the limit of %d unexpired certificates and must wait for some to expire: see %s",
			c.node, maxLeaves, shell.Command("meshctl ca leaves --node %s", c.node))
	}
	chain, err := s.sign(ctx, req)
	if err != nil {
		return nil, err
	}
	if stampOf(chain[0]) == "" && req.HostStamp != "" {
		s.log.WarnContext(ctx, "the CA rejected or omitted a node certificate's common name, so a cluster rebuilt from a snapshot "+
			"cannot distinguish this host from others with its name; allow common names under node.mesh in the CA", slog.String("node", c.node))
	}
	one := &issued{state.LeafKey{Node: c.node, Key: ca.KeyOf(chain[0])}, state.Leaf{
		ID: req.ID, Serial: chain[0].SerialNumber.Text(16), Signed: time.Now().UTC(), Expires: chain[0].NotAfter, Joined: identity.Value.Since,
		Root: rootKey(chain, s.authority.Bundle().Roots(req.ID.TrustDomain)),
	}}
	// A read-only store must not stop renewals. It can't accept revocations either.
	_, err = s.state.Update(ctx, func(tx *state.Tx) error {
		// A deletion revokes only the leaves that were recorded before it.
		if _, exists := state.Nodes.Get(tx, c.node); !exists {
			return s.auth.admit(tx, c)
		}
		return recordLeaf(tx, one)
	})
	if errors.Is(err, store.ErrDiskFull) || errors.Is(err, store.ErrExternal) {
		select {
		case s.unrecorded <- one:
			err = nil
		default:
		}
	}
	if err != nil {
		return nil, rpcerr.FromStore(s.log, err, "record the certificate of "+req.ID.String())
	}
	return chain.DER(), nil
}

// rootKey returns the key of the root that a chain was issued under, or zero if it isn't among roots. The search starts at the leaf,
// because a chain can end with a cross-signature from the previous root.
func rootKey(chain ca.Chain, roots []*x509.Certificate) ca.Hash {
	for _, cert := range chain {
		for _, root := range roots {
			if cert.CheckSignatureFrom(root) == nil {
				return ca.KeyOf(root)
			}
		}
	}

	return ca.Hash{}
}

func recordLeaf(tx *state.Tx, one *issued) error {
	leaf := one.leaf
	if before, again := state.Leaves.Get(tx, one.key); again { // a second certificate must not undo the key's revocation
		leaf.Joined = before.Value.Joined
		leaf.Reissued = before.Value.Reissued || before.Value.Serial != leaf.Serial
		if before.Value.Expires.After(leaf.Expires) {
			leaf.Expires = before.Value.Expires
		}
	}
	if leaf.ID.Kind == spiffe.KindNode {
		if err := recordExpiry(tx, one.key.Node, leaf); err != nil {
			return err
		}
	}
	return state.Leaves.Put(tx, one.key, leaf)
}

// recordExpiry notes when a host's node certificate expires, so that the servers can report it after the leaf's record is gone.
func recordExpiry(tx *state.Tx, node string, leaf state.Leaf) error {
	identity, ok := state.NodeIdentities.Get(tx, node)
	if !ok || identity.Err != nil || !identity.Value.Since.Equal(leaf.Joined) || !leaf.Expires.After(identity.Value.Expires) {
		return nil //nolint:nilerr // an unreadable record is left unchanged
	}
	identity.Value.Expires = leaf.Expires
	return state.NodeIdentities.Put(tx, node, identity.Value)
}

// recordLate records the leaves that were issued while the store rejected writes, until ctx is done.
func (s *issuer) recordLate(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case one := <-s.unrecorded:
			for {
				if _, err := s.state.Update(ctx, func(tx *state.Tx) error { return recordLeaf(tx, one) }); err == nil {
					break
				}
				select {
				case <-ctx.Done():
					s.log.WarnContext(ctx, "some certificates were signed but not recorded, so they cannot be revoked", slog.Int("count", 1+len(s.unrecorded)))
					return nil
				case <-time.After(recordRetry):
				}
			}
		}
	}
}
