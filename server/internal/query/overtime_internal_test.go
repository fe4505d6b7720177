package query

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestOvertimeLastsWhileHostsRespond(t *testing.T) {
	t.Parallel()

	const ms, limit = time.Millisecond, 8 * time.Second

	for name, test := range map[string]struct {
		hosts, responding int
		interval          time.Duration // between responses
		pause             time.Duration // after half of the responses
		fixed, elastic    time.Duration // the wait with each kind of timeout
	}{
		"dead host":             {20, 19, ms, 0, recentTimeout, recentTimeout},
		"partition":             {100, 50, ms, 0, recentTimeout, recentTimeout},
		"dead host among many":  {1000, 999, ms, 0, 1750 * ms, 1750 * ms},
		"no responses":          {5000, 0, ms, 0, 1750 * ms, 1750 * ms},
		"slow hosts":            {1000, 100, 99 * ms, 0, 2000 * ms, 2000 * ms},
		"backlog":               {5000, 5000, 2 * ms, 0, recentTimeout + maxOvertime, 10000 * ms},
		"backlog and dead host": {2101, 2100, ms, 0, 2500 * ms, 2500 * ms},
		"backlog with a pause":  {1000, 1000, 4 * ms, 800 * ms, 2000 * ms, 4800 * ms},
		"endless backlog":       {5000, 5000, 10 * ms, 0, recentTimeout + maxOvertime, limit + maxExtension},
	} {
		for _, elastic := range []bool{false, true} {
			synctest.Test(t, func(t *testing.T) {
				withTimeout, want := context.WithTimeout, test.fixed
				if elastic {
					withTimeout, want = WithElasticTimeout, test.elastic
				}
				ctx, cancel := withTimeout(t.Context(), limit)
				defer cancel()

				all := newWatchers()
				query := check.Must(newPendingQuery(ctx, flow.Query{Want: flow.Denials}))
				hosts := make([]watcher, test.hosts)
				for i := range hosts {
					query.pending[&hosts[i]] = struct{}{}
				}

				for i := range test.responding {
					respond := func() { all.answered(&hosts[i], query, flow.Answer{Done: true}) }
					delay := time.Duration(i+1) * test.interval
					if i >= test.responding/2 {
						delay += test.pause
					}
					timer := time.AfterFunc(delay, respond)
					t.Cleanup(func() { timer.Stop() })
				}

				started := time.Now()
				all.await(ctx, query, recentTimeout, overtimeFor(test.hosts))
				if got := time.Since(started); got != want {
					t.Errorf("%s (elastic: %t): waited for %s, want %s", name, elastic, got, want)
				}
			})
		}
	}
}
