package rollout_test

import (
	"cmp"
	"context"
	"log/slog"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/rollout"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/tests/testutil/check"
)

var api = catalog.Name{Namespace: "default", Name: "api"}

// A leader is a Runner on a real state. Its hosts are stand-ins: web sends 100 requests a
// second to v1 and to v2, each on a node of that name.
type leader struct {
	*state.State
	t      *testing.T
	events chan client.TimelineEvent
	// callersUnknown says that no host of api responds.
	callersUnknown bool
}

func newLeader(t *testing.T, answer func(*leader, *flow.Report)) *leader {
	t.Helper()
	log := slog.New(slog.DiscardHandler)
	l := &leader{State: state.New(store.NewMemory(), log), t: t, events: make(chan client.TimelineEvent, 100)}
	runner := rollout.New(rollout.Config{
		State: l.State, TrustDomain: "mesh.test", Log: log, CountCallers: func(catalog.Name) int { return 1 }, Notify: func(e client.TimelineEvent) { l.events <- e },
		Callers: func(context.Context, catalog.Name) (map[catalog.Name]bool, bool) {
			return map[catalog.Name]bool{{Namespace: "default", Name: "web"}: true}, !l.callersUnknown
		},
		Report: func(_ context.Context, w flow.Window) (flow.Report, error) {
			r := flow.Report{Since: w.Since, Until: cmp.Or(w.Until, time.Now())}
			for _, v := range []string{"v1", "v2"} {
				counts := flow.Counts{Requests: uint64(100 * r.Until.Sub(r.Since).Seconds())}
				r.Flows = append(r.Flows, flow.Flow{Call: flow.Call{Source: spiffe.Service("mesh.test", "default", "web")}, Node: v, Instance: v, Counts: counts})
			}
			answer(l, &r)
			return r, nil
		},
	})
	var group sync.WaitGroup
	t.Cleanup(group.Wait)
	group.Go(func() { _ = l.Run(t.Context()) })
	group.Go(func() { _ = runner.Run(t.Context()) })
	<-l.Ready()
	l.write(func(tx *state.Tx) error {
		allow := intentions.Intention{Source: "*", Destination: "api", Action: intentions.Allow}
		return cmp.Or(state.Clusters.Put(tx, state.Singleton{}, state.Cluster{FeatureLevel: catalog.FeatureLevel}), state.Intentions.Put(tx, check.Must(allow.Key()), allow))
	})
	l.deploy("web", "caller")
	l.deploy("batch", "bystander")
	l.deploy("api", "v1", "v2")
	return l
}

func (l *leader) write(fn func(*state.Tx) error) { check.Must(l.Update(l.t.Context(), fn)) }

func (l *leader) deploy(service string, versions ...string) {
	for _, v := range versions {
		i := catalog.Instance{Service: service, ID: v, Node: v, Meta: map[string]string{"version": v}, Ports: []catalog.InstancePort{{Name: "http"}}}
		l.write(func(tx *state.Tx) error {
			return cmp.Or(state.Instances.Put(tx, i.Key(), i), state.InstanceStatuses.Put(tx, i.Key(), catalog.InstanceStatus{Health: catalog.HealthPassing}),
				state.Nodes.Put(tx, v, catalog.Node{Name: v}), state.Leases.Put(tx, v, catalog.Lease{}))
		})
	}
}

func (l *leader) change(fn func(*rollout.Machine, rollout.Observation) error) {
	l.write(func(tx *state.Tx) error {
		m, _ := rollout.Load(tx, api)
		err := fn(&m, rollout.Observation{Now: time.Now(), By: "ann", Instances: rollout.Instances(tx.Snapshot(), api)})
		return cmp.Or(err, state.Rollouts.Put(tx, api, m.Spec), rollout.Save(tx, m))
	})
}

func TestRunner(t *testing.T) {
	t.Parallel()
	stalled := flow.Waiting{Count: 5, Overdue: 5, Stuck: 5}
	for name, c := range map[string]struct {
		answer func(*leader, *flow.Report)
		want   traffic.Phase
		events int
		alerts []string
	}{
		"a silent host without callers":              {func(_ *leader, r *flow.Report) { r.Silent = []string{"v1: gone"} }, traffic.Done, 5, nil},
		"a silent caller":                            {func(_ *leader, r *flow.Report) { r.Silent = []string{"caller: gone"} }, traffic.Held, 2, []string{"rollout_held"}},
		"errors":                                     {func(_ *leader, r *flow.Report) { r.Flows[1].Errors = r.Flows[1].Requests }, traffic.Returned, 2, []string{"rollout_returned"}},
		"denials prove nothing":                      {func(_ *leader, r *flow.Report) { r.Flows[1].Denied = r.Flows[1].Requests }, traffic.Held, 2, []string{"rollout_held"}},
		"a silent host that may call, and never has": {func(_ *leader, r *flow.Report) { r.Silent = []string{"bystander: gone"} }, traffic.Done, 5, nil},
		"a silent host while callers are unknown": {func(l *leader, r *flow.Report) {
			l.callersUnknown, r.Silent = true, []string{"bystander: gone"}
		}, traffic.Held, 2, []string{"rollout_held"}},
		"a silent caller that can no longer call": {func(l *leader, r *flow.Report) {
			r.Silent = []string{"caller: gone"}
			l.write(func(tx *state.Tx) error {
				return state.Leases.Put(tx, "caller", catalog.Lease{Lost: true, Since: time.Now().Add(-time.Hour)})
			})
		}, traffic.Done, 5, nil},
		"a new version that can no longer serve": {func(l *leader, _ *flow.Report) {
			l.write(func(tx *state.Tx) error {
				return state.Leases.Put(tx, "v2", catalog.Lease{Lost: true, Since: time.Now().Add(-time.Hour)})
			})
		}, traffic.Returned, 2, []string{"rollout_returned"}},
		"later versions": {func(l *leader, _ *flow.Report) { l.deploy("api", "v3", "v4") }, traffic.Done, 5, []string{"rollout_outdated"}},
		"long polls": {func(_ *leader, r *flow.Report) {
			r.Flows[0].Abandoned, r.Flows[1].Abandoned = r.Flows[0].Requests/2, r.Flows[1].Requests/2
		}, traffic.Done, 5, nil},
		"a canary that stalls at one endpoint": {func(_ *leader, r *flow.Report) {
			r.Flows[1].Waiting = stalled
		}, traffic.Held, 2, []string{"rollout_held"}},
		"both versions stall": {func(_ *leader, r *flow.Report) {
			r.Flows[0].Waiting = stalled
			r.Flows[1].Waiting = stalled
		}, traffic.Done, 5, nil},
		"an ejection": {func(l *leader, r *flow.Report) {
			r.Flows[1].Errors = 1
			l.write(func(tx *state.Tx) error {
				return state.NodeStatuses.Put(tx, "caller", catalog.NodeStatus{Problems: []catalog.Problem{{Code: catalog.ProblemUnreachable, Service: api.String(), Node: "v2"}}})
			})
		}, traffic.Returned, 2, []string{"rollout_returned"}},
		"an undo while the leader looks": {func(l *leader, _ *flow.Report) {
			l.change(func(m *rollout.Machine, s rollout.Observation) error {
				return m.Steer(client.RolloutUndo, client.SteerRequest{}, s)
			})
			<-time.After(5 * time.Second) // which would end the step
		}, traffic.Returned, 2, nil},
	} {
		synctest.Test(t, func(t *testing.T) {
			l := newLeader(t, c.answer)
			l.change(func(m *rollout.Machine, s rollout.Observation) error {
				return m.Apply(decode[traffic.Rollout](`to = { version = "v2" }; every = "5s"`), traffic.Specs{}, s)
			})
			<-time.After(2 * time.Minute)
			var alerts []string
			for _, a := range rollout.Alerts(l.Snapshot(), time.Now()) {
				alerts = append(alerts, a.Code)
			}
			if m, _ := rollout.Load(l.Snapshot(), api); m.State != c.want || len(l.events) != c.events || !slices.Equal(alerts, c.alerts) {
				t.Errorf("%s: %v with %d events and the alerts %v", name, m.Log, len(l.events), alerts)
			}
		})
	}
}

func TestLeaderTracksRetiredVersions(t *testing.T) {
	t.Parallel()

	synctest.Test(t, func(t *testing.T) {
		l := newLeader(t, func(*leader, *flow.Report) {})
		l.change(func(m *rollout.Machine, s rollout.Observation) error {
			return m.Apply(decode[traffic.Rollout](`to = { version = "v2" }; every = "5s"`), traffic.Specs{}, s)
		})
		<-time.After(time.Minute)

		remove := func(version string) {
			l.write(func(tx *state.Tx) error {
				state.Instances.Delete(tx, catalog.InstanceKey{Service: api, Node: version, ID: version})
				return nil
			})
			<-time.After(time.Second)
		}

		remove("v2")
		alerts := rollout.Alerts(l.Snapshot(), time.Now())
		if len(alerts) != 1 || alerts[0].Code != "rollout_retired" || alerts[0].Command != "meshctl rollout rollback api --to version=v2" {
			t.Errorf("with only v1 left running, the alerts are %+v", alerts)
		}

		l.write(func(tx *state.Tx) error { return state.Leases.Put(tx, "v1", catalog.Lease{Goodbye: true}) })
		remove("v1")
		l.deploy("api", "v1")
		<-time.After(time.Second)
		if shift, _ := state.Shifts.Get(l.Snapshot(), api); len(shift.Value.Retired) == 0 {
			t.Error("after its host reboots, v1 is no longer retired")
		}

		remove("v1")
		l.deploy("api", "v1")
		if shift, _ := state.Shifts.Get(l.Snapshot(), api); len(shift.Value.Retired) > 0 {
			t.Errorf("after v1 is deployed again, callers still avoid %v", shift.Value.Retired)
		}
	})
}

func TestHostIsDownWhenRolloutFinishes(t *testing.T) {
	t.Parallel()

	for name, c := range map[string]struct {
		othersRunning bool // another host still runs v1
		returnsEmpty  bool // the host first comes back without v1
		retired       bool
	}{
		"one of the old version's hosts reboots": {othersRunning: true, retired: true},
		"the old version's only host reboots":    {retired: true},
		"the old version is deployed again":      {othersRunning: true, returnsEmpty: true},
	} {
		synctest.Test(t, func(t *testing.T) {
			l := newLeader(t, func(*leader, *flow.Report) {})
			key := catalog.InstanceKey{Service: api, Node: "v1", ID: "v1"}
			old, _ := state.Instances.Get(l.Snapshot(), key)

			if c.othersRunning {
				other := old.Value
				other.Node = "bystander"
				l.write(func(tx *state.Tx) error { return state.Instances.Put(tx, other.Key(), other) })
			}

			l.change(func(m *rollout.Machine, s rollout.Observation) error {
				return m.Apply(decode[traffic.Rollout](`to = { version = "v2" }; every = "5s"`), traffic.Specs{}, s)
			})
			l.write(func(tx *state.Tx) error {
				state.Instances.Delete(tx, key)
				state.Leases.Delete(tx, key.Node)
				return state.OfflineInstances.Put(tx, key, state.OfflineInstance{Instance: old.Raw})
			})
			<-time.After(time.Minute)

			if m, _ := rollout.Load(l.Snapshot(), api); m.State != traffic.Done {
				t.Fatalf("%s: the rollout is %s, want it done", name, m.State)
			}

			if c.returnsEmpty {
				l.write(func(tx *state.Tx) error { return state.Leases.Put(tx, key.Node, catalog.Lease{Since: time.Now()}) })
				<-time.After(time.Minute)
			}

			l.deploy("api", "v1")
			<-time.After(time.Minute)

			if m, _ := rollout.Load(l.Snapshot(), api); m.IsRetired(old.Value.Meta) != c.retired {
				t.Errorf("%s: the retired versions are %v, want v1 retired: %v", name, m.Retired, c.retired)
			}
		})
	}
}

// TestDrillCountsEachSecondOnce, also while a host keeps it waiting.
func TestDrillCountsEachSecondOnce(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		lost := time.Now().Add(time.Minute)
		l := newLeader(t, func(_ *leader, r *flow.Report) {
			if time.Now().After(lost) {
				r.Silent = []string{"caller: gone"}
			}
		})
		<-time.After(3300 * time.Millisecond)
		l.write(func(tx *state.Tx) error {
			_, err := rollout.StartDrill(tx, api, traffic.Drill{Fault: traffic.Fault{Reset: true, For: catalog.Duration(5 * time.Minute)}}, "ann", time.Now())
			return err
		})
		<-time.After(5*time.Minute + 2*time.Second)
		rec, _ := state.Drills.Get(l.Snapshot(), api)
		if d := rec.Value[0]; !d.Final || d.Callers[0].Requests != 299*200 || len(d.Missing) != 1 || len(l.events) != 2 || state.Injections.Len(l.Snapshot()) > 0 {
			t.Errorf("%+v with %d events", d, len(l.events))
		}
	})
}
