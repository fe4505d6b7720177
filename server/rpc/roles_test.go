package rpc_test

import (
	"testing"
	"testing/synctest"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/state"
)

// An agent below feature level 5 can still join, and ignores a policy that has a field it doesn't know.
func TestRolesAreSentAsSubsets(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, caller, _ := startRouted(t)
		c.update(func(tx *state.Tx) error {
			if err := state.Clusters.Put(tx, state.Singleton{}, state.Cluster{FeatureLevel: catalog.FeatureLevel}); err != nil {
				return err
			}
			return state.ServicePolicies.PutRaw(tx, name("old"), []byte(`{"name":"old","default_subset":"primary","roles":[{"name":"primary","exclusive":true}]}`))
		})
		caller.await(t, webToOld, "roles", `[{"name":"primary","exclusive":true}]`)
		if got, want := caller.held[webToOld]["policy"], `{"name":"old","subsets":{"primary":{"role":"primary"}},"default_subset":"primary"}`; got != want {
			t.Errorf("the policy is %s, want %s", got, want)
		}
	})
}

func TestConnectionSettingsAreSentSeparately(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, caller, _ := startRouted(t)
		c.update(func(tx *state.Tx) error {
			if err := state.Clusters.Put(tx, state.Singleton{}, state.Cluster{FeatureLevel: catalog.FeatureLevel}); err != nil {
				return err
			}

			return state.ServicePolicies.PutRaw(tx, name("old"), []byte(`{"name":"old","zones":"off","multiplex":false,"aperture":false}`))
		})

		caller.await(t, webToOld, "connections", `{"aperture":false,"multiplex":false}`)

		got := caller.held[webToOld]["policy"]
		if got != `{"name":"old","zones":"off"}` {
			t.Errorf("the policy is %s, want only its name and zones", got)
		}
	})
}
