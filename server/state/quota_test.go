package state_test

import (
	"errors"
	"fmt"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/state"
)

// TestQuotaHoldsAgainstARace commits one writer while another has already passed the check.
func TestQuotaHoldsAgainstARace(t *testing.T) {
	t.Parallel()
	s, _ := start(t)
	update(t, s, func(tx *state.Tx) error {
		return errors.Join(
			state.Clusters.Put(tx, state.Singleton{}, state.Cluster{FeatureLevel: catalog.FeatureLevel}),
			state.Namespaces.Put(tx, "default", catalog.Namespace{Name: "default", Quota: &catalog.Quota{Instances: new(1)}}))
	})
	overtaken := false
	_, err := s.Update(t.Context(), func(tx *state.Tx) error {
		err := errors.Join(put(tx, instance("vm-a", "web", "1")), tx.CheckQuotas())
		if !overtaken {
			overtaken = true
			update(t, s, func(tx *state.Tx) error { return errors.Join(put(tx, instance("vm-b", "web", "2")), tx.CheckQuotas()) })
		}
		return err
	})
	if n := state.Instances.Len(s.Snapshot()); n != 1 || !errors.Is(err, state.ErrQuota) {
		t.Errorf("%d instances, and the second writer got %v", n, err)
	}
}

func TestHistoryOfAQuietNamespaceIsKept(t *testing.T) {
	t.Parallel()
	s, _ := start(t)
	update(t, s, func(tx *state.Tx) error { return write(t, tx, allow("web", "quiet/api")) })
	const batch = 50
	for round := range 2 * state.KeptEdits / batch {
		var all []intentions.Intention
		for i := range batch {
			all = append(all, allow(fmt.Sprintf("web-%d-%d", round, i), "busy/api"))
		}
		update(t, s, func(tx *state.Tx) error { return write(t, tx, all...) })
	}
	kept := 0
	for _, rec := range state.IntentionEdits.All(s.Snapshot()) {
		kept += len(rec.Value.Changes)
	}
	if _, quiet := state.IntentionEdits.Get(s.Snapshot(), state.EditsKey{Number: 1}); !quiet || kept < state.KeptEdits || kept > state.KeptEdits+batch {
		t.Errorf("%d changes are kept; the quiet namespace's: %t", kept, quiet)
	}
}
