package doctor

import (
	"strings"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/diagnosis"
)

// After a restart of the agent, check --wait must not end before the agent reports its problems.
func TestRecentProblemsAreAwaited(t *testing.T) {
	t.Parallel()
	var r report
	r.recent([]catalog.Problem{
		{Code: catalog.ProblemPlan, Severity: catalog.SeverityError, Text: "mesh-proxy takes no new plan"},
		{Code: catalog.ProblemCapture, Severity: catalog.SeverityError, Text: "api is not protected"},
	})
	if _, text := r.awaited(); text != "api is not protected" || len(r.Facts) != 1 || r.Failed {
		t.Errorf("it waits for %q, and says\n%s", text, &r)
	}
}

// Without a leader, no server can be removed.
func TestAdviceWithoutAMajority(t *testing.T) {
	t.Parallel()
	var r report
	r.found(diagnosis.Servers("srv-1", []client.Member{{Name: "srv-1", Voter: true}, {Name: "srv-2", Voter: true, Problem: "no route"}}))
	if text := r.String(); strings.Contains(text, "raft remove") || !strings.Contains(text, "meshd server recover") {
		t.Errorf("check says\n%s", text)
	}
}
