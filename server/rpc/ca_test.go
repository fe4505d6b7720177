package rpc_test

import (
	"context"
	"errors"
	"log/slog"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/pki/rotation"
	"github.com/meshd/meshd/server/rpc"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
)

func (c *cluster) firstLeaf(t *testing.T) *ca.Leaf {
	t.Helper()
	who := newIdentity(t)
	res, err := c.rpc.Join(t.Context(), &meshpb.JoinRequest{FeatureLevel: catalog.FeatureLevel, Secret: c.token("vm-a", false, "web"), Csr: who.csr, Node: "vm-a"})
	if err != nil {
		t.Fatal(err)
	}
	return who.leaf(t, res.GetChain())
}

func TestCallersInARotation(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := start(t, rpc.Config{})
		own := c.firstLeaf(t)
		wait(time.Hour)
		unrecorded := func(by authority) *ca.Leaf {
			who := newIdentity(t)
			chain, err := by.Sign(t.Context(), ca.SignRequest{PublicKey: who.key.Public(), ID: own.ID()})
			if err != nil {
				t.Fatal(err)
			}
			return who.leaf(t, chain.DER())
		}
		for name, row := range map[string]struct {
			leaf      *ca.Leaf
			emergency bool
			want      meshpb.Reason
		}{
			"unrecorded":                  {unrecorded(c.authority), false, ""},
			"unrecorded, in an emergency": {unrecorded(c.authority), true, meshpb.ReasonNodeReplaced},
			"recorded, in an emergency":   {own, true, ""},
			"its root has left":           {unrecorded(newAuthority(t)), false, meshpb.ReasonNoIdentity},
		} {
			c.update(func(tx *state.Tx) error {
				r := rotation.Rotation{Phase: rotation.Removing, Options: rotation.Options{Emergency: row.emergency}}
				return errors.Join(state.Clusters.Put(tx, state.Singleton{}, state.Cluster{FeatureLevel: catalog.MinFeatureLevel}),
					state.Trusts.Put(tx, state.Singleton{}, rotation.Trust{Serial: 1, Rotation: r}))
			})
			_, err := c.rpc.Acknowledge(as(t.Context(), row.leaf), &meshpb.AcknowledgeRequest{})
			if reason, _ := meshpb.ReasonOf(err); reason != row.want {
				t.Errorf("%s: %v", name, err)
			}
		}
	})
}

// fillable stands in for a store whose disk can be full.
type fillable struct {
	store.Engine
	full atomic.Bool
}

func (f *fillable) Commit(ctx context.Context, txn store.Txn) (store.Position, error) {
	if f.full.Load() {
		return store.Position{}, store.ErrDiskFull
	}
	return f.Engine.Commit(ctx, txn)
}

func TestAFullDiskStopsNoRenewal(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log, engine := slog.New(slog.DiscardHandler), &fillable{Engine: store.NewMemory()}
		c := &cluster{tb: t, state: state.New(engine, log)}
		c.rpc = rpc.New(rpc.Config{Server: "s", TrustDomain: trustDomain}, c.state, newAuthority(t), log)
		go func() { _ = c.state.Run(t.Context()) }()
		go func() { _ = c.rpc.Run(t.Context()) }()
		own := c.firstLeaf(t)
		c.update(func(tx *state.Tx) error {
			return state.Instances.Put(tx, catalog.InstanceKey{Service: catalog.Name{Namespace: "default", Name: "web"}, Node: "vm-a", ID: "web"}, catalog.Instance{})
		})
		engine.full.Store(true)
		if _, err := c.rpc.Sign(as(t.Context(), own), &meshpb.SignRequest{Id: spiffe.Service(trustDomain, "default", "web").String(), Csr: newIdentity(t).csr}); err != nil {
			t.Error(err)
		}
		wait(time.Minute)
		engine.full.Store(false)
		wait(time.Minute)
		if n := state.Leaves.Len(c.state.Snapshot()); n != 2 {
			t.Errorf("%d leaves are recorded, want the node's and the service's", n)
		}
	})
}
