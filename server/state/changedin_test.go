package state_test

import (
	"errors"
	"fmt"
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

func TestChangesInOutlastsOtherTables(t *testing.T) {
	t.Parallel()
	s, _ := start(t)
	first := s.Snapshot()

	addNode := func() {
		update(t, s, func(tx *state.Tx) error {
			return state.Nodes.Put(tx, "vm-a", catalog.Node{Name: "vm-a", Services: []string{fmt.Sprint("s", tx.Snapshot().Position().Revision)}})
		})
	}
	fillHistory := func(prefix string) {
		for i := range 300 {
			update(t, s, func(tx *state.Tx) error { return put(tx, instance("vm-a", "web", fmt.Sprint(prefix, i))) })
		}
	}

	fillHistory("a")
	addNode()
	addNode()

	if _, changes, complete := s.ChangesIn(first, state.Nodes.Kind()); !complete || len(changes) != 1 {
		t.Errorf("after many commits to another table: got %v, complete: %v", changes, complete)
	}

	fillHistory("b")

	if _, _, complete := s.ChangesIn(first, state.Nodes.Kind()); complete {
		t.Error("the result is complete although the history has dropped a change")
	}
}

func TestInstancesAreCountedByNode(t *testing.T) {
	t.Parallel()
	s, _ := start(t)

	one, other := instance("vm-a", "web", "web-1"), instance("vm-a", "api", "api-1")
	update(t, s, func(tx *state.Tx) error {
		return errors.Join(put(tx, one), put(tx, other), put(tx, instance("vm-b", "web", "web-1")))
	})

	one.Tags = []string{"changed"}
	update(t, s, func(tx *state.Tx) error { state.Instances.Delete(tx, other.Key()); return put(tx, one) })

	for node, want := range map[string]int{"vm-a": 1, "vm-b": 1, "vm": 0} {
		if got := s.Snapshot().CountInstancesOn(node); got != want {
			t.Errorf("%s has %d instances, want %d", node, got, want)
		}
	}
	for namespace, want := range map[string]int{one.Ref().Namespace: 2, "other": 0} {
		if got := state.NodesOf(s.Snapshot(), catalog.Name{Namespace: namespace, Name: "*"}); len(got) != want {
			t.Errorf("namespace %s runs on %v, want %d nodes", namespace, got, want)
		}
	}
}
