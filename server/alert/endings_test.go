package alert_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/incident"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/tests/testutil/check"
)

func (c *cluster) incidents() []client.Incident {
	return c.View(&incident.Marks{}, func(client.Alert) bool { return true }).Incidents()
}

func failingAt(rate float64) journey {
	return func(m *randomMesh, call func(string, string, response)) { call("edge", "web", m.failAt(rate)) }
}

func noCalls(*randomMesh, func(string, string, response)) {}

// An incident ends only on evidence, and says so if that isn't a recovery.
func TestEndings(t *testing.T) {
	t.Parallel()

	const stillOpen = "still open"

	denial := func(_ *randomMesh, call func(string, string, response)) { call("web", "ads", status(blocked)) }

	for name, c := range map[string]struct {
		before, during, after journey
		want                  string
	}{
		"recovery":                 {failingAt(0), failingAt(0.5), failingAt(0), ""},
		"return to routine errors": {failingAt(0.015), failingAt(0.5), failingAt(0.015), ""},
		"fewer errors":             {failingAt(0), failingAt(0.5), failingAt(0.04), stillOpen},
		"no more calls":            {failingAt(0), failingAt(0.5), noCalls, client.EndNoTraffic},
		"no more rare errors":      {failingAt(0), failingAt(0.04), noCalls, client.EndNoTraffic},
		"no more denied calls":     {noCalls, denial, noCalls, client.EndNoTraffic},
	} {
		for _, load := range check.Size([]float64{10}, []float64{10, 100}) {
			simulateRandom(t, name, load, func(t *testing.T, m *randomMesh) {
				t.Helper()

				log := m.newAlertLog()
				log.watch(m, 180, c.before)
				log.watch(m, 400, c.during)
				log.watch(m, 730, c.after)

				all := log.servers.incidents()
				if len(all) != 1 || len(log.sent) != 1 {
					t.Fatalf("got the incidents %+v, want one", all)
				}

				got := all[0].Cause.EndReason
				if all[0].End.IsZero() {
					got = stillOpen
				}
				if got != c.want {
					t.Errorf("got the ending %q, want %q", got, c.want)
				}
			})
		}
	}
}

// These problems show only while there are calls, so their findings also disappear if the calls stop.
func TestStoppedCallsAreNotARecovery(t *testing.T) {
	stall := func(s *simulation) {
		s.rate = 0
		for _, call := range [][2]string{{"web", "orders"}, {"orders", "db"}} {
			s.waiting[call] = flow.Waiting{Count: 4, Overdue: 4, Stuck: 4}
		}
	}
	giveUp := func(s *simulation) {
		for call := range s.waiting {
			s.reject(call[0], call[1], fault{reason: "timeout"})
		}
		clear(s.waiting)
	}
	withdrawReport := func(s *simulation) { put(s, state.NodeStatuses, "vm-orders", catalog.NodeStatus{}) }

	for name, c := range map[string]struct {
		events script
		id     string
	}{
		"circuit breaker":  {script{0: set("db", fault{reason: "overload"})}, "limit_reached/default/orders/default/db"},
		"slow network":     {script{0: set("db", fault{transit: time.Second})}, "network_slow/vm-db"},
		"lost calls":       {script{0: set("db", dropped)}, "port_blocked/vm-db"},
		"reported port":    {script{0: (*simulation).reportUnreachable, 75: withdrawReport}, "port_blocked/vm-db"},
		"stalled requests": {script{0: stall, 52: giveUp}, "requests_stalled/default/db"},
	} {
		for want, end := range map[string]func(*simulation){"": both(set("db", fault{}), rate(4)), client.EndNoTraffic: rate(0)} {
			t.Run(name+"/"+want, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					servers := newSimulation(t).cluster()
					servers.recorded(c.events, -60, 50)

					end(servers.mesh)
					servers.recorded(c.events, 51, 150)

					all := servers.incidents()
					if len(all) != 1 || all[0].Cause.ID != c.id || all[0].End.IsZero() {
						t.Fatalf("got the incidents %+v, want %s to have ended", all, c.id)
					}

					for _, one := range append(all[0].Symptoms, all[0].Cause) {
						if one.EndReason != want {
							t.Errorf("%s has the ending %q, want %q", one.ID, one.EndReason, want)
						}
					}
				})
			})
		}
	}
}

// A service with routine errors needs no tripling of them to raise an alert, so it must not need one to end it.
func TestReturnFromASmallRise(t *testing.T) {
	t.Parallel()

	simulateRandom(t, "3% to 7% and back", 50, func(t *testing.T, m *randomMesh) {
		t.Helper()

		log := m.newAlertLog()
		log.watch(m, 240, failingAt(0.03))
		log.watch(m, 330, failingAt(0.07))
		log.watch(m, 700, failingAt(0.03))

		if all := log.servers.incidents(); len(all) != 1 || all[0].End.IsZero() || all[0].Cause.EndReason != "" {
			t.Errorf("got the incidents %+v, want one that has recovered", all)
		}
	})
}

// Otherwise, a receiver of only failures would miss the next outage.
func TestStandingWarningReturnsAfterAnOutage(t *testing.T) {
	t.Parallel()

	simulateRandom(t, "10% to 100% and back", 10, func(t *testing.T, m *randomMesh) {
		t.Helper()

		log := m.newAlertLog()

		for _, step := range []struct {
			until int
			rate  float64
			want  string
		}{
			{300, 0.1, client.FactWarn},
			{420, 1, client.FactFail},
			{540, 0.1, client.FactFail},
			{1200, 0.1, client.FactWarn},
			{1300, 1, client.FactFail},
		} {
			log.watch(m, step.until, failingAt(step.rate))

			if got := log.latest.States["errors/default/web"]; !got.Active || got.Alert.Severity != step.want {
				t.Fatalf("after %d s, got %+v, want an active alert with the severity %s", step.until, got.Alert, step.want)
			}
		}
	})
}

// A problem that is older than a failure of its own service is a root cause again as soon as that ends, so it can't
// keep that failure's silence.
func TestOlderProblemOutlastsACause(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		servers := newSimulation(t).cluster()
		servers.stable = true

		healthy := func(s *simulation) { s.setHealth("ads", catalog.HealthPassing, "") }
		events := script{0: set("ads", fault{failEvery: 4}), 90: crash("ads"), 141: both(set("ads", fault{failEvery: 4}), healthy)}
		servers.recorded(events, -60, 140)

		if cause := servers.States(time.Now())["errors/default/ads"].Alert.CausedBy; cause != "service_down/default/ads" {
			t.Fatalf("during the crash, the errors have the cause %q", cause)
		}

		servers.recorded(events, 141, 150)
		if got := servers.States(time.Now())["errors/default/ads"]; !got.Active || got.Alert.CausedBy != "" {
			t.Errorf("after the crash, the errors aren't a root cause: %+v", got)
		}
	})
}

// A symptom that moves to a newer cause doesn't make that incident start early.
func TestIncidentStartsWithItsCause(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		servers := newSimulation(t).cluster()
		servers.stable = true

		var deniedAt time.Time
		deny := both(set("orders", denied), func(*simulation) { deniedAt = time.Now() })
		servers.recorded(script{0: set("db", fault{failEvery: 3}), 121: deny}, -60, 160)

		for _, one := range servers.incidents() {
			if one.Cause.Code == "denied" && len(one.Symptoms) > 0 && !one.Start.Before(deniedAt) {
				return
			}
		}
		t.Errorf("no denial with symptoms starts at %s: %+v", deniedAt, servers.incidents())
	})
}
