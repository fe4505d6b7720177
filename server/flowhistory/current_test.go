package flowhistory_test

import (
	"context"
	"slices"
	"testing"
	"time"

	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
	"github.com/meshd/meshd/server/flowhistory"
	"github.com/meshd/meshd/server/internal/query"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestHealthyPastDoesNotHideThePresent(t *testing.T) {
	t.Parallel()

	st := stateWith(t, allow)
	past := seen(st, slices.Repeat([]string{"GET /"}, 200)...)

	for name, row := range map[string]struct {
		lastMinute []string
		until      time.Time
		want       flow.Assessment
	}{
		"still working": {lastMinute: []string{"GET /"}, want: flow.Good},
		"a stray error": {lastMinute: []string{"GET /", "GET /", "GET / denied"}, want: flow.Good},
		"idle":          {want: flow.Good},
		"denied now":    {lastMinute: []string{"GET / denied"}, want: flow.Bad},
		"only 4xx now":  {lastMinute: []string{"GET / 404"}, want: flow.NoEvidence},
		"a past range":  {lastMinute: []string{"GET / denied"}, until: time.Now().Add(-time.Hour), want: flow.Good},
	} {
		config := past
		config.Recall = func(ctx context.Context, q tally.Question) (query.Recalled, error) {
			if q.Now.Sub(q.Since) < 10*time.Minute {
				return seen(st, row.lastMinute...).Recall(ctx, q)
			}
			return past.Recall(ctx, q)
		}

		window := flow.Window{By: flow.ByEndpoint, Until: row.until}
		report := check.Must(flowhistory.New(config).CurrentReport(t.Context(), flowhistory.Reader{}, window))

		if len(report.Flows) != 1 || report.Flows[0].Verdict != row.want {
			t.Errorf("%s: got %+v, want one %s row", name, report.Flows, row.want)
		}
	}
}
