package state_test

import (
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestOldProxiesHoldBackOnlyRoutineChanges(t *testing.T) {
	t.Parallel()

	type write = func(*state.Tx) error

	key := func(source string) intentions.Key {
		return check.Must(intentions.Intention{Source: source, Destination: "default/db"}.Key())
	}
	intention := func(source string, action intentions.Action) write {
		return func(tx *state.Tx) error {
			return state.Intentions.Put(tx, key(source), intentions.Intention{Source: source, Destination: "default/db", Action: action})
		}
	}
	routine := func(tx *state.Tx) error {
		access := []intentions.Temporary{{Action: intentions.Allow, Expires: time.Now().Add(time.Hour)}}

		return state.Intentions.Put(tx, key("default/ops"), intentions.Intention{
			Source: "default/ops", Destination: "default/db", Action: intentions.Deny, Temporary: access,
		})
	}
	removeAllow := func(tx *state.Tx) error {
		state.Intentions.Delete(tx, key("default/web"))
		return nil
	}
	revoke := func(tx *state.Tx) error {
		return state.Revocations.Put(tx, state.LeafKey{Node: "x"}, state.Revocation{})
	}
	batch := func(writes ...write) write {
		return func(tx *state.Tx) error {
			return tx.Batch(func() (err error) {
				for _, w := range writes {
					err = errors.Join(err, w(tx))
				}
				return err
			})
		}
	}

	const closeOld = "meshctl proxy close-old --node a"

	for name, test := range map[string]struct {
		active, lost, left bool
		write              write
		remedy             string // empty if the write succeeds
	}{
		"routine change":        {write: routine, remedy: closeOld},
		"routine batch":         {write: batch(routine, intention("default/job", intentions.Allow)), remedy: closeOld},
		"outdated active proxy": {active: true, write: routine, remedy: "meshctl proxy restart"},
		"unreachable host":      {lost: true, write: routine, remedy: "meshctl delete node a"},
		"departed host":         {left: true, write: routine},
		"revocation":            {write: revoke},
		"batch with a deny":     {write: batch(routine, intention("default/web", intentions.Deny))},
		"batch with a deletion": {write: batch(routine, removeAllow)},
		"unchanged deny":        {write: batch(routine, intention("default/bad", intentions.Deny)), remedy: closeOld},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			s, _ := start(t)
			update(t, s, func(tx *state.Tx) error {
				status := catalog.NodeStatus{
					FeatureLevel: catalog.FeatureLevel, OldProxies: []catalog.OldProxy{{PID: 7, FeatureLevel: catalog.MinFeatureLevel, Active: test.active}},
				}
				err := errors.Join(
					state.Clusters.Put(tx, state.Singleton{}, state.Cluster{FeatureLevel: catalog.MinFeatureLevel}), state.NodeStatuses.Put(tx, "a", status),
					intention("default/web", intentions.Allow)(tx), intention("default/bad", intentions.Deny)(tx),
				)
				if test.left {
					return err
				}
				return errors.Join(err, state.Leases.Put(tx, "a", catalog.Lease{Lost: test.lost}))
			})

			_, err := s.Update(t.Context(), test.write)
			switch {
			case test.remedy == "" && err != nil:
				t.Errorf("the write was held back: %v", err)
			case test.remedy != "" && (!errors.Is(err, state.ErrFeatureLevel) || !strings.Contains(err.Error(), test.remedy)):
				t.Errorf("got %v, want a feature level error that suggests %q", err, test.remedy)
			}
		})
	}
}
