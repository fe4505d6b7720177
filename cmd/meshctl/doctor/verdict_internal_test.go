package doctor

import (
	"path/filepath"
	"strings"
	"testing"

	"github.com/meshd/meshd/server/client"
)

func TestNoProblemsRequiresNoAlerts(t *testing.T) {
	t.Parallel()

	unreachable, err := client.New(client.Config{Address: "unix://" + filepath.Join(t.TempDir(), "none.sock")})
	if err != nil {
		t.Fatal(err)
	}

	alerts := []client.Alert{{ID: "errors", Service: "default/api", Severity: client.FactFail, Summary: "calls fail", Silenced: &client.Silence{}}}

	for _, row := range []struct {
		says, verdict string
		noProblems    bool
		add           func(*report)
	}{
		{"1 check passed", client.VerdictGood, true, func(r *report) { r.addInstance(client.FactOK, "instance api is passing", 0) }},
		{"! calls fail", client.VerdictBad, false, func(r *report) { r.addAlerts(alerts) }},
		{"! calls fail", client.VerdictBad, false, func(r *report) { r.addNodeAlerts("b", map[string]bool{"default/api": true}, alerts) }},
		{"! active alerts elsewhere", client.VerdictGood, false, func(r *report) { r.addNodeAlerts("b", nil, alerts) }},
		{"? alerts not read", client.VerdictNoEvidence, false, func(r *report) { r.Caveat = new(client.NoEvidence("alerts not read")) }},
		{"? cannot read the active alerts", client.VerdictNoEvidence, false, func(r *report) { r.addAlerts(r.readAlerts(t.Context(), unreachable)) }},
	} {
		var r report
		r.add(client.FactOK, "node b connected")
		row.add(&r)

		text := r.text(false)
		if !strings.Contains(text, row.says) || strings.Contains(text, "no problems") != row.noProblems || r.verdict() != row.verdict {
			t.Errorf("got %s with %q, want %s with %q", r.verdict(), text, row.verdict, row.says)
		}

		if _, awaited := r.awaited(); r.Failed || awaited != "" {
			t.Errorf("%q affects the exit code or --wait", text)
		}
	}
}
