package peering_test

import (
	"errors"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/peering"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/tests/testutil/check"
)

// A datacenter's proxies deny calls by the export's list of callers, so a stale list would outlast a local deny.
func TestExtendedDeniesUpdateExports(t *testing.T) {
	t.Parallel()

	m, api := newMesh(t, "a", nil), catalog.Name{Namespace: "default", Name: "api"}
	m.write(func(tx *state.Tx) error {
		return errors.Join(
			state.Peers.Put(tx, "other", peers.Peer{Name: "other"}),
			state.Services.Put(tx, api, catalog.Definition{Name: api.Name, Port: 8080}.Service()),
			state.Exports.Put(tx, api, peers.Export{Name: api.Name, To: []string{"other"}}))
	})

	key := check.Must(intentions.ParseKey("batch", "api"))
	decide := func(action intentions.Action) func(*state.Tx) error {
		return func(tx *state.Tx) error {
			return state.Intentions.Put(tx, key, intentions.Intention{Source: "batch", Destination: "api", Action: action})
		}
	}
	declare := func(datacenter bool) func(*state.Tx) error {
		return func(tx *state.Tx) error {
			return state.Peers.Put(tx, "other", peers.Peer{Name: "other", Datacenter: datacenter})
		}
	}

	for _, step := range []struct {
		name    string
		write   func(*state.Tx) error
		touches bool
	}{
		{"a deny without a datacenter", decide(intentions.Deny), false},
		{"declaring the datacenter", declare(true), true},
		{"lifting the deny", decide(intentions.Allow), true},
		{"changing a label", func(tx *state.Tx) error {
			return state.Labels.Put(tx, "jobs", intentions.Label{Name: "jobs", Services: []string{"batch"}})
		}, true},
		{"making it an ordinary peer", declare(false), true},
	} {
		before := m.state.Snapshot()
		m.write(step.write)

		after, changes, _ := m.state.Changes(before)
		if got := peering.Touched(after, changes)[api]; got != step.touches {
			t.Errorf("%s: the export is sent again: %v, want %v", step.name, got, step.touches)
		}
	}
}
