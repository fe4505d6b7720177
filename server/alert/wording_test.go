package alert_test

import (
	"fmt"
	"testing"
	"testing/synctest"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/state"
)

// A scenario must yield the same alerts, with the same IDs and causes, however the hosts word their reports.
func TestGroupingIgnoresWording(t *testing.T) {
	const misleading = "mesh-proxy is not responding: service default/ads does not exist: broken pipe → wait"

	for _, name := range []string{
		"removed service", "blocked port", "blocked port with retries", "blocked outbound", "two crashes",
		"dead proxy that reset its connections", "frozen proxy whose ejection outlasts it", "failing dependency whose ejection outlasts it",
	} {
		t.Run(name, func(t *testing.T) {
			scenario := scenarios[name]
			want := groupsOverTime(t, scenario.script, func(*simulation) {})
			if len(want) == 0 {
				t.Fatal("the scenario raises no alerts")
			}

			got := groupsOverTime(t, scenario.script, func(s *simulation) { s.reworded = misleading })
			if diff := cmp.Diff(want, got); diff != "" {
				t.Errorf("(-want +got):\n%s", diff)
			}
		})
	}
}

// groupsOverTime plays a script, and lists the alerts during the incident and after its repair.
func groupsOverTime(t *testing.T, events script, configure func(*simulation)) (lines []string) {
	t.Helper()

	synctest.Test(t, func(t *testing.T) {
		s := newSimulation(t)
		configure(s)
		monitor := s.monitor()

		for second := -60; second <= 75; second++ {
			if event, ok := events[second]; ok {
				event(s)
			}
			s.tick()

			if second > 0 && second%15 == 0 {
				for _, a := range monitor.Alerts(t.Context()) {
					lines = append(lines, fmt.Sprintf("%d s: %s, caused by %q via %q", second, a.ID, a.CausedBy, a.Path))
				}
			}
		}
	})

	return lines
}

func TestAlertIDsNameKindAndSubject(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newSimulation(t)
		put(s, state.NodeStatuses, "vm-db", catalog.NodeStatus{Problems: []catalog.Problem{
			{Code: catalog.ProblemDefinition, Kind: "file-rejected", Subject: "a.hcl", Text: "one"},
			{Code: catalog.ProblemDefinition, Kind: "file-rejected", Subject: "a.hcl", Text: "two"},
			{Code: catalog.ProblemDefinition, Kind: "file-rejected", Subject: "b.hcl", Text: "one"},
		}})

		const prefix = "definition/vm-db/file-rejected/"
		diff := cmp.Diff([]string{prefix + "a.hcl", prefix + "a.hcl/2", prefix + "b.hcl"}, rootCauses(s.monitor().Alerts(t.Context())))
		if diff != "" {
			t.Error(diff)
		}
	})
}

// Releases up to 0.3.0 stored problems without a kind.
func TestProblemsWithoutAKindAreShown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newSimulation(t)
		put(s, state.NodeStatuses, "vm-db", catalog.NodeStatus{Problems: []catalog.Problem{
			{Code: catalog.ProblemDefinition, Text: "one"},
			{Code: catalog.ProblemDefinition, Text: "two"},
		}})

		var got []string
		for _, alert := range s.monitor().Alerts(t.Context()) {
			got = append(got, alert.ID+" "+alert.Summary)
		}

		want := []string{"definition/vm-db node vm-db: one", "definition/vm-db/2 node vm-db: two"}
		if diff := cmp.Diff(want, got); diff != "" {
			t.Error(diff)
		}
	})
}

func TestAdvisoryRaisesNoAlert(t *testing.T) {
	for advisory, want := range map[bool]int{false: 1, true: 0} {
		synctest.Test(t, func(t *testing.T) {
			s := newSimulation(t)
			s.report("vm-db", catalog.Problem{Code: "new_code", Kind: "new-kind", Severity: catalog.SeverityWarning, Advisory: advisory})

			if alerts := s.monitor().Alerts(t.Context()); len(alerts) != want {
				t.Errorf("advisory=%t: got %+v, want %d alerts", advisory, alerts, want)
			}
		})
	}
}
