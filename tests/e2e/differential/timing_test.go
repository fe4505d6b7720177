//go:build integration

package differential_test

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"
)

// faultSlack covers the second in which a proxy detects a silent link, one connect timeout, and competing with other sites for the CPU.
const faultSlack = 3 * time.Second

// peerSlack is an accepted difference. The mesh gateways must reconnect first, callers ask them once a second, and every waiting call
// then needs three handshakes.
const peerSlack = 7 * time.Second

// timeLimit returns how long the mesh may take. TCP doubles its retransmission timeout, so of two connections that wait for the same
// outage, one can take twice as long as the other.
func timeLimit(direct, slack time.Duration) time.Duration { return 2*direct + slack }

// sample is how long a task took.
type sample struct {
	cell cell
	took time.Duration
}

// compareTimes requires each group of the mesh's tasks to keep up with the same group of direct ones.
func (tr *trial) compareTimes(f fault) {
	direct, mesh := tr.samples(f, tr.direct), tr.samples(f, tr.mesh)

	representative := func(sorted []sample) sample {
		if f.random {
			return sorted[len(sorted)/2]
		}
		return sorted[len(sorted)-1]
	}

	slack := faultSlack
	if tr.config.peered {
		slack = peerSlack
	}

	var summary []string
	for _, group := range slices.Sorted(maps.Keys(mesh)) {
		if len(direct[group]) == 0 {
			continue // runTrial has reported these failures
		}

		got, control := representative(mesh[group]), representative(direct[group])

		// A client's HTTP connection doesn't own a link, so a pooled call may have to open one, as a new direct call does.
		newCalls := direct[strings.TrimPrefix(group, "pooled ")]
		if f.stallsMesh {
			newCalls = direct["calls "+string(after)] // stalled calls in effect start when the fault ends
		}
		if len(newCalls) > 0 {
			control.took = max(control.took, representative(newCalls).took)
		}

		summary = append(summary, fmt.Sprintf("%s %.1f/%.1f", group, got.took.Seconds(), control.took.Seconds()))
		if limit := timeLimit(control.took, slack); got.took > limit {
			tr.t.Errorf("%s took %s through the mesh, want at most %s; the direct control took %s", got.cell, got.took, limit, control.took)
		}
	}
	tr.t.Logf("seconds (mesh/direct): %s", strings.Join(summary, ", "))
}

// samples returns the sorted times of a route's successful tasks, by group.
func (tr *trial) samples(f fault, over *traffic) map[string][]sample {
	groups := map[string][]sample{}
	for _, task := range over.tasks {
		if task.cell.phase == before || !f.mustSucceed(task.cell) || !isClosed(task.done) || task.err != nil {
			continue
		}

		group, start := tr.timingGroup(task)
		if f.stallsMesh {
			start = tr.healedAt
		}
		if f.permanent {
			group = strings.Replace(group, string(after), string(during), 1)
		}
		groups[group] = append(groups[group], sample{cell: task.cell, took: max(0, task.finished.Sub(start))})
	}

	for _, group := range groups {
		slices.SortFunc(group, func(a, b sample) int { return cmp.Compare(a.took, b.took) })
	}
	return groups
}

// timingGroup returns the name of the tasks that a fault delays in the same way as this one, and when its wait could have started.
func (tr *trial) timingGroup(task *task) (group string, start time.Time) {
	c := task.cell
	hasOwnLink := !tr.config.peered && (c.service == tcpService.name || c.service == http1Service.name)

	switch {
	case c.workload == "idle session" && hasOwnLink:
		return "idle sessions", tr.healedAt // they have nothing to retransmit
	case c.phase == throughout:
		return "sessions", tr.injectedAt
	case tr.config.peered && c.service == udpService.name:
		return "sessions", tr.injectedAt // a known limitation: new flows use the existing link, and wait for its retransmission
	case c.pooled:
		return "pooled calls " + string(c.phase), task.started
	default:
		return "calls " + string(c.phase), task.started
	}
}

// timedCall is a call that runs in the background.
type timedCall struct {
	done chan struct{}
	// These are valid once done is closed.
	took time.Duration
	err  error
}

func startTimed(call func() error) *timedCall {
	c := &timedCall{done: make(chan struct{})}
	start := time.Now()

	go func() {
		defer close(c.done)
		c.err = call()
		c.took = time.Since(start)
	}()
	return c
}

// awaitCalls waits for calls, and returns their times and the errors of those that failed.
func awaitCalls(calls []*timedCall) (times []time.Duration, errs []error) {
	for _, c := range calls {
		<-c.done
		times = append(times, c.took)
		if c.err != nil {
			errs = append(errs, c.err)
		}
	}
	return times, errs
}

func median(times []time.Duration) time.Duration {
	return slices.Sorted(slices.Values(times))[len(times)/2]
}

func countAbove(times []time.Duration, limit time.Duration) (count int) {
	for _, took := range times {
		if took > limit {
			count++
		}
	}
	return count
}
