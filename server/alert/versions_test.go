package alert_test

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

const secondInstance = "second"

func (s *simulation) addSecondInstance(service string, health catalog.Health) {
	s.addInstance(service, secondInstance, health)
}

func (s *simulation) addInstance(service, instanceID string, health catalog.Health) {
	definition := catalog.Definition{Name: service, ID: instanceID, Namespace: catalog.DefaultNamespace, Port: 80}
	instance := definition.Instance("vm-"+service, "192.0.2.1:7443")
	checks := []catalog.CheckState{{Name: "alive", Health: health, Since: time.Now()}}

	put(s, state.Instances, instance.Key(), instance)
	put(s, state.InstanceStatuses, instance.Key(), catalog.InstanceStatus{Health: health, Checks: checks})
}

func (s *simulation) callSecondInstance(from, to string, took time.Duration) {
	s.callInstance(from, to, secondInstance, took)
}

func (s *simulation) callInstance(from, to, instanceID string, took time.Duration) {
	value := outcome(to, took, false)
	s.count(from, to, took, value, tally.Sent, tally.Received)

	key := tally.Key{
		Call: flow.Call{Source: id(from), Destination: id(to)}, Time: time.Now().Add(took).Unix(),
		Side: tally.Attempt, Node: "vm-" + to, Instance: instanceID,
	}
	s.rows[key.Time].Add(&key, &value)
}

// A slow instance of orders starts just as one of db's instances stops. That is a coincidence, unless calls to db keep
// failing, or take the time.
func TestSlowInstanceNextToStoppedDependency(t *testing.T) {
	for name, row := range map[string]struct {
		// These are in seconds.
		history, slowEvery, failFor int
		// jitter is added to db's latency.
		jitter time.Duration
		// queries is the number of 60 ms calls to db that each slow call waits for.
		queries int
		symptom bool
	}{
		"one failure":          {history: 60, slowEvery: 2, failFor: 1},
		"no baseline":          {history: 2, slowEvery: 2, failFor: 1},
		"busy hosts":           {history: 60, slowEvery: 2, failFor: 1, jitter: 8 * time.Millisecond},
		"an avoided instance":  {history: 60, slowEvery: 11, failFor: 3},
		"the failures persist": {history: 60, slowEvery: 2, failFor: 40, symptom: true},
		"slow queries":         {history: 60, slowEvery: 2, queries: 5, symptom: true},
		"many slow queries":    {history: 60, slowEvery: 2, queries: 30, symptom: true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := newSimulation(t)
				s.rate = 10
				for range row.history {
					s.tick()
				}

				s.addSecondInstance("orders", catalog.HealthPassing)
				s.addSecondInstance("db", catalog.HealthCritical)
				s.faults["db"] = fault{delay: row.jitter}

				const queryTime = 60 * time.Millisecond
				slowCall := max(300*time.Millisecond, time.Duration(row.queries)*queryTime)

				monitor, reported := s.monitor(), false
				for second := range 40 {
					if second < row.failFor {
						s.reject("orders", "db", fault{reason: "upstream-reset"})
					}
					if second%row.slowEvery == 0 {
						s.callSecondInstance("web", "orders", slowCall)
						s.callSecondInstance("web", "orders", slowCall)

						for range 2 * row.queries {
							value := outcome("db", queryTime, false)
							s.count("orders", "db", queryTime, value, tally.Sent, tally.Attempt, tally.Received)
						}
					}
					s.tick()

					alerts := monitor.Alerts(t.Context())
					i := slices.IndexFunc(alerts, func(a client.Alert) bool { return a.Code == "slow" })
					if i < 0 {
						continue
					}

					reported = true
					if cause := alerts[i].CausedBy; (cause != "") != row.symptom {
						t.Fatalf("second %d: the slow instance has the cause %q", second, cause)
					}
				}

				if !reported {
					t.Error("the slow instance raised no alert")
				}
			})
		})
	}
}

// A slow instance that load balancers avoid has fewer slow calls than most services have on a good day.
func TestSlowInstanceWithinTheUsualTail(t *testing.T) {
	t.Parallel()

	const slowCall = 300 * time.Millisecond

	slow, fast := []time.Duration{slowCall}, []time.Duration{time.Millisecond}
	spike := slices.Repeat(slow, 6)
	avoided := map[int][]time.Duration{0: spike, 6: slow, 12: slow, 18: slow, 24: slow}

	for name, row := range map[string]struct {
		// calls holds the latencies of the second instance's calls, by second.
		calls map[int][]time.Duration
		// uneven adds a healthy instance that has all of the usual tail.
		uneven, alert bool
	}{
		"it stays slow":      {calls: avoided, alert: true},
		"an uneven tail":     {calls: avoided, uneven: true, alert: true},
		"a spike":            {calls: map[int][]time.Duration{0: spike}},
		"a second slow call": {calls: map[int][]time.Duration{0: spike, 6: fast, 20: slow}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			synctest.Test(t, func(t *testing.T) {
				s := newSimulation(t)
				s.rate = 30
				s.addSecondInstance("ads", catalog.HealthPassing)

				withTail := "ads"
				if row.uneven {
					withTail = "third"
					s.addInstance("ads", withTail, catalog.HealthPassing)
				}

				monitor, reported := s.monitor(), false
				for second := -30; second < 25; second++ {
					if second%8 == 0 {
						s.callInstance("web", "ads", withTail, slowCall)
					}
					for range 3 {
						s.callInstance("web", "ads", withTail, time.Millisecond)
					}

					for _, took := range row.calls[second] {
						s.callSecondInstance("web", "ads", took)
					}
					s.tick()

					if second >= 0 && slices.Contains(rootCauses(monitor.Alerts(t.Context())), "slow/ads") {
						reported = true
					}
				}

				if reported != row.alert {
					t.Errorf("the alert was raised: %t, want %t", reported, row.alert)
				}
			})
		})
	}
}
