package rpc_test

import (
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/rpc"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
)

// fillableCluster returns a server on a stand-in store that can be full, and a node that was connected an hour ago.
func fillableCluster(t *testing.T) (*cluster, *fillable, *ca.Leaf) {
	t.Helper()
	log, engine := slog.New(slog.DiscardHandler), &fillable{Engine: store.NewMemory()}
	c := &cluster{tb: t, state: state.New(engine, log), authority: newAuthority(t)}
	c.rpc = rpc.New(rpc.Config{Server: "s", TrustDomain: trustDomain}, c.state, c.authority, log)
	go func() { _ = c.state.Run(t.Context()) }()
	go func() { _ = c.rpc.Run(t.Context()) }()
	own := c.firstLeaf(t)
	c.dialPipe(own, "before").hangUp()
	wait(time.Hour)
	return c, engine, own
}

func TestAFullStoreAdmitsKnownAgents(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, engine, own := fillableCluster(t)
		engine.full.Store(true)
		next := newIdentity(t)
		signed, err := c.rpc.Sign(as(t.Context(), own), &meshpb.SignRequest{Id: own.ID().String(), Csr: next.csr})
		if err != nil {
			t.Fatalf("renew the node's certificate: %v", err)
		}
		own = next.leaf(t, signed.GetChain())
		s := c.dialPipe(own, "restarted")
		defer s.hangUp()
		s.beat(t.Context())
		wait(time.Minute)
		if _, err := c.rpc.Register(as(t.Context(), own), &meshpb.RegisterRequest{Session: "restarted"}); err != nil {
			t.Errorf("a registration that changes nothing: %v", err)
		}
		if got := c.lease(); got.Session != "before" {
			t.Errorf("the full store has the lease %+v", got)
		}
		engine.full.Store(false)
		wait(time.Minute)
		if got := c.lease(); got.Session != "restarted" || got.Lost || got.Epoch != 2 || s.ctx.Err() != nil {
			t.Errorf("with space again: lease %+v, stream %v", got, s.ctx.Err())
		}
	})
}

func TestAFullStoreAdmitsNoRevokedNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, engine, own := fillableCluster(t)
		identity, _ := state.NodeIdentities.Get(c.state.Snapshot(), "vm-a")
		c.update(func(tx *state.Tx) error {
			return state.Clusters.Put(tx, state.Singleton{}, state.Cluster{TrustDomain: trustDomain, FeatureLevel: catalog.FeatureLevel})
		})
		c.update(func(tx *state.Tx) error {
			return state.Revocations.Put(tx, state.LeafKey{Node: "vm-a"}, state.Revocation{Joined: []time.Time{identity.Value.Since}})
		})
		engine.full.Store(true)
		_, connecting := c.tryPipe(as(t.Context(), own), &meshpb.Hello{FeatureLevel: catalog.FeatureLevel, Session: "restarted"})
		_, renewing := c.rpc.Sign(as(t.Context(), own), &meshpb.SignRequest{Id: own.ID().String(), Csr: newIdentity(t).csr})
		for _, err := range []error{connecting, renewing} {
			if reason, _ := meshpb.ReasonOf(err); reason != meshpb.ReasonNodeRevoked {
				t.Errorf("got %v, want the refusal of a revoked node", err)
			}
		}
	})
}

// TestADeferredLeaseYields: another server records the node first.
func TestADeferredLeaseYields(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, engine, own := fillableCluster(t)
		engine.full.Store(true)
		s := c.dialPipe(own, "restarted")
		defer s.hangUp()
		s.beat(t.Context())
		wait(recordGap)
		engine.full.Store(false)
		lease := c.lease()
		lease.Server, lease.Session, lease.Epoch, lease.Lost = "other", "newer", lease.Epoch+1, false
		c.update(func(tx *state.Tx) error { return state.Leases.Put(tx, "vm-a", lease) })
		wait(3 * time.Second)
		if got := c.lease(); got.Session != "newer" || s.ctx.Err() == nil {
			t.Errorf("lease %+v, stream %v", got, s.ctx.Err())
		}
	})
}

// recordGap ends between two attempts to record a lease.
const recordGap = 1500 * time.Millisecond
