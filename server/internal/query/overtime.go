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

	// backlogHosts is how many hosts must respond in one step to indicate a backlog, rather than a few slow hosts.
	backlogHosts = 10
	// maxStall is how long a backlog may make no progress, as during garbage collection on a busy server.
	maxStall = time.Second
)

func overtimeFor(hosts int) time.Duration {
	return min(time.Duration(hosts/hostsPerStep)*overtimeStep, maxOvertime)
}

// await waits for the hosts to finish responding. After the timeout, it continues while responses keep arriving,
// because a server needs time to read thousands of them. That lasts up to overtime, or under WithElasticTimeout, until
// the backlog is gone. A frozen host adds only one step.
func (w *watchers) await(ctx context.Context, query *pendingQuery, timeout, overtime time.Duration) {
	started, reportBacklog := time.Now(), backlogReporter(ctx)
	before, _ := w.countPending(query, started)
	lastBusy := started

	for first := true; ; first = false {
		stepStart, step := time.Now(), overtimeStep
		if left := timeout - stepStart.Sub(started); left > 0 {
			step = min(step, left)
		}

		select {
		case <-query.done:
			return
		case <-ctx.Done():
			return
		case <-time.After(step):
		}

		pending, active := w.countPending(query, stepStart)
		finished, elapsed := before-pending, time.Since(started)
		before = pending

		busy := finished+active >= backlogHosts
		if busy {
			lastBusy = time.Now()
		}
		stalled := elapsed >= timeout && pending >= backlogHosts && time.Since(lastBusy) < maxStall

		switch {
		case first: // these responses were prompt
		case reportBacklog != nil && (busy || stalled):
			reportBacklog()
		case elapsed >= timeout+overtime, finished == 0 && stepStart.Sub(started) >= timeout:
			return
		}
	}
}

// countPending returns how many hosts a query is waiting for, and how many of them have responded to another query
// since a time. A host's responses share one stream, so they queue behind each other.
func (w *watchers) countPending(query *pendingQuery, since time.Time) (pending, active int) {
	w.mu.Lock()
	defer w.mu.Unlock()

	for host := range query.pending {
		if host.responded.After(since) {
			active++
		}
	}

	return len(query.pending), active
}
