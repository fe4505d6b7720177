package query

import (
	"context"
	"time"
)

const (
	// A traffic history query may outlast its timeout by one overtimeStep for every hostsPerStep hosts.
	overtimeStep = 250 * time.Millisecond
	hostsPerStep = 500
	// maxOvertime keeps a query within the timeouts of rollout guards and API clients.
	maxOvertime = 2 * time.Second
)

func overtimeFor(hosts int) time.Duration {
	return min(time.Duration(hosts/hostsPerStep)*overtimeStep, maxOvertime)
}

// awaitBacklog extends a query that has timed out for as long as responses keep arriving, because a server needs time to read
// thousands of them. A host that is frozen adds only one step.
func (w *watchers) awaitBacklog(ctx context.Context, query *pendingQuery, overtime time.Duration) {
	for range overtime / overtimeStep {
		before := w.countPending(query)

		select {
		case <-query.done:
			return
		case <-ctx.Done():
			return
		case <-time.After(overtimeStep):
		}

		if w.countPending(query) == before {
			return
		}
	}
}

func (w *watchers) countPending(query *pendingQuery) int {
	w.mu.Lock()
	defer w.mu.Unlock()

	return len(query.pending)
}
