package alert_test

import (
	"testing"
	"testing/synctest"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"

	"github.com/meshd/meshd/proxy/flow"
)

// There is no traffic history here, as after a deadlock that has outlasted it.
func TestStalledRequests(t *testing.T) {
	type edges = map[[2]string]flow.Waiting

	stuck := func(n uint64) flow.Waiting { return flow.Waiting{Count: n, Overdue: n, Stuck: n} }

	for name, row := range map[string]struct {
		waiting edges
		want    []string
	}{
		"too few":            {waiting: edges{{"orders", "db"}: stuck(2)}},
		"long polls":         {waiting: edges{{"orders", "db"}: {Count: 50, OldestMS: 1e6}}},
		"two callers":        {edges{{"orders", "db"}: stuck(2), {"search", "db"}: stuck(1)}, []string{"requests_stalled/db"}},
		"chain":              {edges{{"edge", "web"}: stuck(4), {"web", "orders"}: stuck(4), {"orders", "db"}: stuck(1)}, []string{"requests_stalled/db"}},
		"polls a dependency": {edges{{"web", "orders"}: stuck(4), {"orders", "db"}: {Count: 4}}, []string{"requests_stalled/orders"}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := newSimulation(t)
				s.rate, s.waiting = 0, row.waiting
				monitor := s.monitor()

				var got []string
				for range 30 {
					s.tick()
					got = rootCauses(monitor.Alerts(t.Context()))
				}

				if diff := cmp.Diff(row.want, got, cmpopts.EquateEmpty()); diff != "" {
					t.Errorf("root causes (-want +got):\n%s", diff)
				}
			})
		})
	}
}
