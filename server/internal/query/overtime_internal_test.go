package query

import (
	"maps"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestOvertimeLastsWhileHostsRespond(t *testing.T) {
	t.Parallel()

	for _, test := range []struct {
		hosts, responding int
		want              time.Duration
	}{
		{20, 10, 0},
		{5000, 0, overtimeStep},
		{5000, 600, 4 * overtimeStep},
		{5000, 5000, maxOvertime},
	} {
		synctest.Test(t, func(t *testing.T) {
			all := newWatchers()
			query := check.Must(newPendingQuery(t.Context(), flow.Query{Want: flow.Denials}))
			for range test.hosts {
				query.pending[&watcher{}] = struct{}{}
			}

			for i, host := range slices.Collect(maps.Keys(query.pending))[:test.responding] {
				timer := time.AfterFunc(time.Duration(i+1)*time.Millisecond, func() { all.answered(host, query, flow.Answer{Done: true}) })
				t.Cleanup(func() { timer.Stop() })
			}

			started := time.Now()
			all.awaitBacklog(t.Context(), query, overtimeFor(test.hosts))
			if time.Since(started) != test.want {
				t.Errorf("%+v: waited for %s", test, time.Since(started))
			}
		})
	}
}
