package peering_test

import (
	"errors"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/server/peering"
	"github.com/meshd/meshd/server/state"
)

// A pairing changes several times while a stream starts, and again whenever the peer's gateways or roots change. Each
// change must cost work only for the services whose role claims depend on it.
func TestPairingTouchesOnlyServicesWithRolePeers(t *testing.T) {
	t.Parallel()

	m := newMesh(t, "a", nil)
	named := func(service string) catalog.Name { return catalog.Name{Namespace: "default", Name: service} }

	m.write(func(tx *state.Tx) error {
		return state.Clusters.Put(tx, state.Singleton{}, state.Cluster{TrustDomain: "a", FeatureLevel: catalog.FeatureLevel})
	})

	for service, rolePeers := range map[string][]string{"api": nil, "db": {"east"}, "queue": {"west"}} {
		m.write(func(tx *state.Tx) error {
			return errors.Join(
				state.Exports.Put(tx, named(service), peers.Export{Name: service, To: []string{"east", "west"}}),
				state.ServicePolicies.Put(tx, named(service), traffic.ServicePolicy{Name: service, RolePeers: rolePeers}))
		})
	}

	before := m.state.Snapshot()
	m.write(func(tx *state.Tx) error { return state.Pairings.Put(tx, "east", state.Pairing{Complete: true}) })

	after, changes, _ := m.state.Changes(before)
	if diff := cmp.Diff(map[catalog.Name]bool{named("db"): true}, peering.Touched(after, changes)); diff != "" {
		t.Errorf("touched services (-want +got):\n%s", diff)
	}
}
