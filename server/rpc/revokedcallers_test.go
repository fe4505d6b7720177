package rpc_test

import (
	"crypto/x509"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/rpc"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/tests/testutil/check"
)

// Envoy relies on a RevokedCaller to list every certificate for its keys.
func TestRevokedCallersOmitKeysWithOtherCertificates(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := start(t, rpc.Config{})
		node := c.firstLeaf(t)
		instance := catalog.Instance{Namespace: "default", Service: "web", Node: "vm-a", ID: "web"}
		c.update(func(tx *state.Tx) error { return state.Instances.Put(tx, instance.Key(), instance) })

		sign := func(who identity) *x509.Certificate {
			response := check.Must(c.rpc.Sign(as(t.Context(), node), &meshpb.SignRequest{Id: named("web").String(), Csr: who.csr}))
			return who.leaf(t, response.GetChain()).Chain()[0]
		}

		reused := newIdentity(t)
		sign(reused)
		once, twice := sign(newIdentity(t)), sign(reused)

		c.update(func(tx *state.Tx) error {
			deleted := state.Revocation{NodeDeleted: true}

			return errors.Join(
				state.Clusters.Put(tx, state.Singleton{}, state.Cluster{FeatureLevel: catalog.MinFeatureLevel}),
				state.Revocations.Put(tx, state.LeafKey{Node: "vm-a", Key: ca.KeyOf(once)}, deleted),
				state.Revocations.Put(tx, state.LeafKey{Node: "vm-a", Key: ca.KeyOf(twice)}, deleted),
			)
		})

		want := []state.RevokedCaller{{
			TrustDomain: trustDomain, Namespace: "default", Name: "web",
			Keys: ca.Keys{ca.KeyOf(once)}, Serials: []string{once.SerialNumber.Text(16)},
		}}
		if diff := cmp.Diff(want, c.state.Snapshot().RevokedCallers()); diff != "" {
			t.Errorf("after the deletion (-want +got):\n%s", diff)
		}

		c.update(func(tx *state.Tx) error {
			host, _ := state.HostOf(tx, "vm-a")
			return state.Revocations.Put(tx, state.LeafKey{Node: "vm-a"}, state.Revocation{Joined: []time.Time{host.Since}})
		})

		if got := c.state.Snapshot().RevokedCallers(); len(got) > 0 {
			t.Errorf("after the host was revoked as compromised: %v", got)
		}
	})
}
