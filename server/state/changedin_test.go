package state_test

import (
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
)

func TestChangedIn(t *testing.T) {
	t.Parallel()
	s, engine := start(t)
	check := func(what string, changed <-chan struct{}, want bool) {
		t.Helper()
		s.Changes(s.Snapshot()) // waits until the newest snapshot is published completely
		have := false
		select {
		case <-changed:
			have = true
		default:
		}
		if have != want {
			t.Errorf("%s: woken: %v", what, have)
		}
	}
	first := s.Snapshot()
	nodes, none := s.ChangedIn(first, state.Leases.Kind(), state.Nodes.Kind()), s.ChangedIn(first)
	update(t, s, func(tx *state.Tx) error { return put(tx, instance("vm-a", "web", "web-1")) })
	check("a write to another table", nodes, false)
	check("asked after that", s.ChangedIn(first, state.Nodes.Kind()), false)

	update(t, s, func(tx *state.Tx) error { return state.Nodes.Put(tx, "vm-a", catalog.Node{Name: "vm-a"}) })
	check("a write", nodes, true)
	check("asked after the write", s.ChangedIn(first, state.Nodes.Kind()), true)
	nodes = s.ChangedIn(s.Snapshot(), state.Nodes.Kind())
	check("a snapshot that has the write", nodes, false)
	update(t, s, func(tx *state.Tx) error { state.Nodes.Delete(tx, "vm-a"); return nil })
	check("a deletion", nodes, true)
	check("no table", none, false)

	stage, err := engine.Stage(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	if _, err := stage.Activate(t.Context(), store.Position{}); err != nil {
		t.Fatal(err)
	}
	if _, err := s.Fresh(t.Context()); err != nil {
		t.Fatal(err)
	}
	check("a new generation", none, true)
	check("asked in the new generation", s.ChangedIn(first, state.Leases.Kind()), true)
}
