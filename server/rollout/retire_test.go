package rollout_test

import (
	"encoding/json"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"

	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/rollout"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/tests/testutil/check"
)

const largeService = 20_000

// fleet returns healthy instances with long IDs, each on its own node. job is their Nomad job version, if any.
func fleet(version, job string, first, count int) (all []rollout.Instance) {
	meta := map[string]string{"version": version}
	if job != "" {
		meta["nomad_job_version"] = job
	}

	for n := first; n < first+count; n++ {
		all = append(all, rollout.Instance{Node: fmt.Sprintf("n%062d", n), ID: fmt.Sprintf("i%0127d", n), Meta: meta, Healthy: true})
	}

	return all
}

// finishRollout promotes a version, and returns the rollout as a new leader would read it from the store.
func finishRollout(t *testing.T, to string, instances []rollout.Instance) (stored rollout.Machine) {
	t.Helper()

	var m rollout.Machine
	observed := rollout.Observation{Instances: instances}
	check.NoError(t, m.Apply(decode[traffic.Rollout](fmt.Sprintf("to = { version = %q }", to)), traffic.Specs{}, observed))
	check.NoError(t, m.Steer(client.RolloutPromote, client.SteerRequest{Full: true}, observed))

	synctest.Test(t, func(t *testing.T) {
		l := newLeader(t, func(*leader, *flow.Report) {})
		l.write(func(tx *state.Tx) error {
			check.NoError(t, state.Rollouts.Put(tx, api, m.Spec))
			return rollout.Save(tx, m)
		})
		stored, _ = rollout.Load(l.Snapshot(), api)
	})

	return stored
}

func TestLargeVersionIsRetiredUntilItIsDeployedAgain(t *testing.T) {
	t.Parallel()

	old, oldJob := fleet("v1", "", 0, largeService), fleet("v1", "1", 0, largeService)
	winner := fleet("v2", "", 2*largeService, 1)

	var nodes []string
	for _, i := range old {
		nodes = append(nodes, i.Node)
	}

	type step struct {
		what      string
		instances []rollout.Instance
		rebooting []string
		retired   bool
	}

	for name, c := range map[string]struct {
		old   []rollout.Instance
		steps []step
	}{
		"scaling": {old, []step{
			{"the winner is gone", old, nil, true},
			{"half is removed", old[:largeService/2], nil, true},
			{"one is left", old[:1], nil, true},
			{"a removed instance returns", old[:2], nil, false},
		}},
		"one new instance": {old, []step{
			{"it replaces an old one", fleet("v1", "", 1, largeService), nil, false},
		}},
		"reboots": {old, []step{
			{"one host is down", old[1:], nodes[:1], true},
			{"all hosts are down", nil, nodes, true},
			{"all hosts are back", old, nil, true},
		}},
		"a revert in place while a host is down": {old, []step{
			{"the other hosts are upgraded", fleet("v2", "", 1, largeService-1), nodes[:1], true},
			{"one is reverted", old[1:2], nodes[:1], false},
		}},
		"Nomad replaces allocations": {oldJob, []step{
			{"half is rescheduled", slices.Concat(fleet("v1", "1", largeService/2, largeService), winner), nil, true},
			{"the job is reverted", slices.Concat(fleet("v1", "3", largeService, 1), winner), nil, false},
		}},
		"Nomad updates allocations in place": {oldJob, []step{
			{"the job changes", slices.Concat(fleet("v1", "2", 0, largeService), winner), nil, true},
			{"the job is reverted", fleet("v1", "3", 0, largeService), nil, false},
		}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			m := finishRollout(t, "v2", slices.Concat(c.old, winner))
			if !m.IsRetired(old[0].Meta) {
				t.Fatalf("the rollout is %s, and has retired %v", m.State, m.Retired)
			}

			for _, step := range c.steps {
				m.Tick(rollout.Observation{Instances: step.instances, Rebooting: step.rebooting})

				if got := m.IsRetired(old[0].Meta); got != step.retired {
					t.Fatalf("%s: retired is %v, want %v", step.what, got, step.retired)
				}
			}
		})
	}
}

func TestManyLargeVersionsAreRetired(t *testing.T) {
	t.Parallel()

	const versions, each = 16, 5000

	instances := fleet("winner", "", versions*each, 1)
	for n := range versions {
		instances = append(instances, fleet(fmt.Sprint("v", n), "", n*each, each)...)
	}

	m := finishRollout(t, "winner", instances)
	before := check.Must(json.Marshal(m.Progress))

	m.Tick(rollout.Observation{Instances: instances})
	if len(m.Retired) != versions {
		t.Fatalf("retired %v, want all %d versions", m.Retired, versions)
	}
	if !slices.Equal(before, check.Must(json.Marshal(m.Progress))) {
		t.Error("the record changed although no instance did")
	}

	m.Tick(rollout.Observation{Instances: append(instances, fleet("v0", "", 2*versions*each, 3)...)})
	if len(m.Retired) != versions-1 || m.IsRetired(map[string]string{"version": "v0"}) {
		t.Errorf("after v0 is deployed again, the retired versions are %v", m.Retired)
	}
}
