package rollout_test

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/rollout"
	"github.com/meshd/meshd/server/state"
)

func TestLargeRolloutCanFinish(t *testing.T) {
	t.Parallel()

	for _, c := range []struct {
		oldInstances int
		retired      bool
	}{{1000, true}, {3000, false}} {
		synctest.Test(t, func(t *testing.T) {
			l := newLeader(t, func(*leader, *flow.Report) {})
			old := map[string]string{"version": "v1"}

			observed := rollout.Observation{Instances: rollout.Instances(l.Snapshot(), api)}
			for n := range c.oldInstances {
				name := fmt.Sprintf("%s%04d", strings.Repeat("a", 59), n)
				observed.Instances = append(observed.Instances, rollout.Instance{Node: name, ID: name, Meta: old, Healthy: true})
			}

			var m rollout.Machine
			if err := m.Apply(decode[traffic.Rollout](`to = { version = "v2" }`), traffic.Specs{}, observed); err != nil {
				t.Fatal(err)
			}
			if err := m.Steer(client.RolloutPromote, client.SteerRequest{Full: true}, observed); err != nil {
				t.Fatal(err)
			}

			if _, err := l.Update(t.Context(), func(tx *state.Tx) error { return rollout.Save(tx, m) }); err != nil {
				t.Fatalf("%d old instances: %v", c.oldInstances, err)
			}
			if m.State != traffic.Done || m.IsRetired(old) != c.retired {
				t.Errorf("%d old instances: the rollout is %s, and has retired %v", c.oldInstances, m.State, m.Retired)
			}
		})
	}
}
