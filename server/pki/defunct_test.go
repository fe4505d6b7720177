package pki_test

import (
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/pki"
	"github.com/meshd/meshd/server/pki/rotation"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestARotationWaitsOnlyWhileAHostCouldServe(t *testing.T) {
	for _, shutDown := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			p, waits := leadCluster(t, 0), 10*time.Minute
			check.Must(p.State.Update(t.Context(), func(tx *state.Tx) error {
				leaf := state.Leaf{ID: spiffe.Service(td, "default", "web"), Expires: time.Now().Add(10 * time.Minute)}
				err := state.Leaves.Put(tx, state.LeafKey{Node: "vm", Key: ca.Hash{1}}, leaf)
				if !shutDown {
					return errors.Join(err, state.Leases.Put(tx, "vm", catalog.Lease{Lost: true, Since: time.Now()}))
				}
				waits = state.RebootGrace
				state.Leases.Delete(tx, "vm")
				return errors.Join(err, state.NodeStatuses.Put(tx, "vm", catalog.NodeStatus{Address: "10.0.0.1:7443", ShutDown: time.Now()}))
			}))
			check.Must(p.Rotate(t.Context(), "", client.CARotateRequest{}))
			<-time.After(waits - time.Second)
			if r := check.Must(pki.Load(p.State.Snapshot())).Rotation; r.Phase != rotation.Distributing {
				t.Errorf("shut down: %v: the rotation didn't wait: %+v", shutDown, r)
			}
			<-time.After(time.Minute)
			if r := check.Must(pki.Load(p.State.Snapshot())).Rotation; r.Running() || !shutDown && !slices.Contains(r.Excluded, "vm") {
				t.Errorf("shut down: %v: the rotation still waits, or doesn't list the host: %+v", shutDown, r)
			}
		})
	}
}

func TestRotationWithoutCrossSignatureWaitsForForgottenHosts(t *testing.T) {
	for _, crossSigned := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			p, until := leadCluster(t, 0), time.Now().Add(5*time.Hour)
			check.Must(p.State.Update(t.Context(), func(tx *state.Tx) error {
				return state.ForgottenNodes.Put(tx, "silent", state.ForgottenNode{MayServeUntil: until})
			}))
			check.Must(p.Rotate(t.Context(), "", client.CARotateRequest{NoCrossSign: !crossSigned}))
			hold := check.Must(pki.Load(p.State.Snapshot())).Rotation.Hold
			if waits := hold != nil && hold.Until.Equal(until); waits == crossSigned {
				t.Errorf("cross-signed: %v: the hold is %+v", crossSigned, hold)
			}
		})
	}
}
