package doctor

import (
	"encoding/json"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/agent/localapi"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/diagnosis"
)

// TestServersInCheck has servers with all that can be wrong with them.
func TestServersInCheck(t *testing.T) {
	t.Parallel()
	var r report
	r.found(diagnosis.Servers("srv-1", []client.Member{
		{Name: "srv-1", Version: "1.0", Voter: true, Leader: true, State: client.StateEqual},
		{Name: "srv-2", Version: "1.0", Voter: true, State: client.StateEqual},
		{Name: "srv-3", Voter: true, Problem: "connection refused"},
		{Name: "srv-4", Voter: true, State: client.StateDifferent},
		{Name: "srv-5", Voter: true, Contact: catalog.Duration(5 * time.Second)},
		{Name: "srv-6", Version: "1.1"},
		{Name: "srv-7", Version: "1.0", Voter: true, Broken: []string{"no snapshot can be taken: no room"}},
	}))
	want := []string{
		client.FactOK + " server srv-2 1.0",
		client.FactFail + " server srv-3 is not responding: connection refused →",
		client.FactFail + " server srv-4 has diverged from the leader's state →",
		client.FactFail + " server srv-5 has no leader: its last contact was 5s ago →",
		client.FactOK + " server srv-6 1.1, non-voter",
		client.FactFail + " server srv-7: no snapshot can be taken: no room",
		client.FactOK + " server srv-7 1.0",
	}
	if !begins(r, want) || !r.Failed {
		t.Errorf("check says\n%s", &r)
	}
	r = report{}
	r.found(diagnosis.Servers("srv-1", []client.Member{{Name: "srv-1", Voter: true}}))
	if !begins(r, []string{client.FactFail + " no leader"}) {
		t.Errorf("without a leader check says\n%s", &r)
	}
	r = report{}
	if r.found(diagnosis.Servers("srv-1", []client.Member{{Name: "srv-1", Voter: true, Leader: true}})); len(r.Facts) != 0 {
		t.Errorf("of a lone server check says\n%s", &r)
	}
}

// TestRulesInCheck: rules that were stored with a wildcard, which denied nothing and
// still do, are found.
func TestRulesInCheck(t *testing.T) {
	t.Parallel()
	item := func(name, rules string) client.Item {
		return client.Item{Name: name, Spec: json.RawMessage(`{"source":"web","destination":"api","rules":[` + rules + `,{"action":"allow"}]}`)}
	}
	var r report
	r.rules([]client.Item{
		item("web → api", `{"action":"deny","path":"/admin/*"}`),
		item("cron → api", `{"action":"deny","path_prefix":"/admin/"}`),
		{Name: "unreadable", Spec: json.RawMessage(`1`)},
	})
	if !begins(r, []string{client.FactWarn + " intention web → api: rule 1"}) || r.Failed {
		t.Errorf("check says\n%s", &r)
	}
}

func TestAlertsInCheck(t *testing.T) {
	t.Parallel()
	var r report
	slow := client.Alert{ID: "latency/api", Code: "latency", Severity: client.FactFail, Summary: "api is slow"}
	if r.addAlerts([]client.Alert{slow}); !begins(r, []string{"warn api is slow → meshctl alerts"}) || r.Failed {
		t.Errorf("check says\n%s", &r)
	}
	node := client.Alert{ID: "node_stale/b", Code: "node_stale", Severity: client.FactFail, Summary: "node b is unreachable"}
	down := client.Alert{ID: "service_down/db", Code: "service_down", Severity: client.FactFail, Summary: "db is down", CausedBy: node.ID, Path: "a/x → a/db"}
	r = report{}
	r.found([]client.Alert{down, node})
	if r.addAlerts([]client.Alert{node, down, slow}); !begins(r, []string{"fail node b is unreachable", "fail api is slow", "fail db is down (a symptom of node_stale/b)"}) {
		t.Errorf("check says\n%s", &r)
	}
	const want = " ✗ node b is unreachable (node_stale, 1m)\n     ↳ db is down (a/x → a/db)\n ✗ api is slow (latency, 1m)\n"
	if got := alertsText([]client.Alert{node, down, slow}, func(time.Time) string { return "1m" }); got != want {
		t.Errorf("alerts says\n%s", got)
	}
}

func TestNodeCheckNamesACauseElsewhere(t *testing.T) {
	t.Parallel()

	blocked := client.Alert{ID: "port_blocked/a", Code: "port_blocked", Node: "a", Severity: client.FactFail, Summary: "a is cut off", Cause: "a firewall"}
	ejected := client.Alert{ID: "unreachable/b", Code: "unreachable", Node: "b", Severity: client.FactFail, Summary: "db is ejected", CausedBy: blocked.ID}
	unrelated := client.Alert{ID: "disk/c", Code: "disk", Node: "c", Severity: client.FactFail, Summary: "the disk is full"}

	var r report
	r.addNodeAlerts("b", nil, []client.Alert{blocked, ejected, unrelated})

	if !begins(r, []string{"warn a is cut off: a firewall"}) || r.Failed {
		t.Errorf("check says\n%s", &r)
	}
}

func begins(r report, want []string) bool {
	if len(r.Facts) != len(want) {
		return false
	}
	for i, f := range r.Facts {
		if !strings.HasPrefix(f.Mark+" "+f.Text, want[i]) {
			return false
		}
	}
	return true
}

// The check of a host must not be green while its agent reports a problem to the servers.
func TestHostHidesNoProblem(t *testing.T) {
	t.Parallel()
	for _, code := range []catalog.ProblemCode{catalog.ProblemPlan, catalog.ProblemTelemetry, "of_a_newer_agent"} {
		if alreadyReported(localapi.Status{}, catalog.Problem{Code: code, Severity: catalog.SeverityError}) {
			t.Errorf("%s is left out", code)
		}
	}
}
