package pki_test

import (
	"context"
	"encoding/json"
	"errors"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/builtin"
	"github.com/meshd/meshd/ca/provider"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/pki"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/tests/testutil/check"
)

const (
	td  = "mesh.test"
	day = 24 * time.Hour
)

// leadCluster leads a cluster that has the node vm and its initial CA, which is of the given age.
func leadCluster(t *testing.T, age time.Duration) pki.PKI {
	t.Helper()
	log := slog.New(slog.DiscardHandler)
	p := pki.PKI{
		Server: "s", State: state.New(store.NewMemory(), log), Factory: provider.Factory{TrustDomain: td, Key: ca.GenerateClusterKey()}, Log: log,
		Switched: func(context.Context) {},
	}
	go func() { _ = p.State.Run(t.Context()) }()
	first := check.Must(json.Marshal(check.Must(builtin.Create(p.Factory.Key, td, time.Now().Add(-age)))))
	check.Must(p.State.Update(t.Context(), func(tx *state.Tx) error {
		return errors.Join(
			state.Clusters.Put(tx, state.Singleton{}, state.Cluster{TrustDomain: td, FeatureLevel: catalog.MinFeatureLevel}), state.Authorities.PutRaw(tx, "builtin", first),
			state.Nodes.Put(tx, "vm", catalog.Node{Name: "vm"}), state.Leases.Put(tx, "vm", catalog.Lease{}),
			state.NodeStatuses.Put(tx, "vm", catalog.NodeStatus{FeatureLevel: catalog.FeatureLevel}), state.NodeIdentities.Put(tx, "vm", state.NodeIdentity{Since: time.Now()}),
		)
	}))
	go func() { _ = p.Lead(t.Context()) }()
	return p
}

func TestInitialCARenewsItsIntermediate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := leadCluster(t, 182*day)
		before := check.Must(p.Status(p.State.Snapshot())).Roots[0]
		<-time.After(2 * day)
		s := p.State.Snapshot()
		if now := check.Must(p.Status(s)).Roots[0]; now.Fingerprint != before.Fingerprint || !now.IssuerExpires.After(before.IssuerExpires) {
			t.Errorf("the intermediate was not renewed: %+v", now)
		}
	})
}

func TestARevocationLastsAsLongAsItsLeaves(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := leadCluster(t, 0)
		if done := check.Must(p.Revoke(t.Context(), "", client.RevokeRequest{Node: "vm"})); len(done.Warnings) != 1 {
			t.Errorf("no word of unrecorded leaves: %+v", done)
		}
		check.Must(p.State.Update(t.Context(), func(tx *state.Tx) error { // it was being signed meanwhile
			leaf := state.Leaf{ID: spiffe.Service(td, "default", "web"), Joined: time.Now(), Expires: time.Now().Add(day)}
			return state.Leaves.Put(tx, state.LeafKey{Node: "vm", Key: ca.Hash{1}}, leaf)
		}))
		for _, want := range []int{1, 0} {
			<-time.After(day + time.Hour)
			if s := p.State.Snapshot(); len(s.RevokedKeys()) != want || !state.NodeRevoked(s, "vm") {
				t.Errorf("%d revoked keys, want %d and a revoked node", len(s.RevokedKeys()), want)
			}
		}
	})
}

func TestDeletingARevokedNodeDoesNotReopenItsName(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := leadCluster(t, 0)
		check.Must(p.Revoke(t.Context(), "", client.RevokeRequest{Node: "vm"}))
		for _, readmitted := range []bool{false, true} {
			check.Must(p.State.Update(t.Context(), func(tx *state.Tx) error {
				state.Nodes.Delete(tx, "vm")
				state.NodeIdentities.Delete(tx, "vm")
				r, _ := state.Revocations.Get(tx, state.LeafKey{Node: "vm"})
				r.Value.Readmitted = readmitted
				return state.Revocations.Put(tx, state.LeafKey{Node: "vm"}, r.Value)
			}))
			<-time.After(day)
			if revoked := state.NodeRevoked(p.State.Snapshot(), "vm"); revoked == readmitted {
				t.Errorf("readmitted: %t, revoked a day later: %t", readmitted, revoked)
			}
		}
	})
}

func TestAlerts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := leadCluster(t, 0)
		check.Must(p.Rotate(t.Context(), "", client.CARotateRequest{}))
		for later, want := range map[time.Duration]string{
			0: "", time.Hour: "rotation_stuck", 300 * day: "rotation_stuck ca_expiring/intermediate", 3500 * day: "rotation_stuck ca_expiring/root",
		} {
			var got []string
			for _, a := range pki.Alerts(p.State.Snapshot(), time.Now().Add(later)) {
				got = append(got, a.ID)
			}
			if strings.Join(got, " ") != want {
				t.Errorf("after %s: %v, want %s", later, got, want)
			}
		}
	})
}
