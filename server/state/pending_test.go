package state_test

import (
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/state"
)

func TestPending(t *testing.T) {
	t.Parallel()
	s, _ := start(t)
	update(t, s, func(tx *state.Tx) error { return state.Nodes.Put(tx, "old", catalog.Node{Name: "old"}) })
	update(t, s, func(tx *state.Tx) error {
		if err := state.Namespaces.Put(tx, "other", catalog.Namespace{Name: "other"}); err != nil {
			return err
		}
		for i, step := range []struct {
			name   string
			delete bool
			want   int
		}{
			{"old", false, 1}, {"new", false, 2}, {"new", false, 2}, {"none", true, 2}, {"old", true, 1}, {"old", true, 1}, {"new", true, 0}, {"old", false, 1},
		} {
			if step.delete {
				state.Nodes.Delete(tx, step.name)
			} else if err := state.Nodes.Put(tx, step.name, catalog.Node{Name: step.name}); err != nil {
				return err
			}
			if got := state.Nodes.Pending(tx); got != step.want {
				t.Errorf("after step %d: %d nodes, want %d", i, got, step.want)
			}
		}
		return nil
	})
}
