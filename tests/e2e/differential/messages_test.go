//go:build integration

package differential_test

import (
	"fmt"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/meshd/meshd/tests/testutil/check"
)

const (
	// The senders' pace depends on the fault's duration, so that a long fault doesn't end in a flood that delays the other workloads.
	messagesPerFault   = 100
	minMessageInterval = 50 * time.Millisecond

	// racingResets is how many abandoned requests may go uncounted. If a proxy resets a connection just as its client times out,
	// each of them considers itself first.
	racingResets = 2
)

// messageServices receive the numbered messages under every fault. The collector has the default policy, even on a patient site.
var messageServices = []service{collectorService, tcpMuxService}

// faultMessages returns the workloads that send numbered messages under every fault.
func faultMessages(interval time.Duration) []messageWorkload {
	var all []messageWorkload
	for _, to := range messageServices {
		all = append(all,
			messageWorkload{name: "one-way sender at the onset to " + to.name, to: to, starts: before, send: sendUntilInjected(interval)},
			messageWorkload{name: "one-way sender in the fault to " + to.name, to: to, starts: during, send: sendUntilHealed(interval)},
			messageWorkload{name: "one-way sender after the fault to " + to.name, to: to, starts: after, send: sendAtOnce(3, 0)},
			messageWorkload{name: "impatient client of " + to.name, to: to, starts: during, abandons: true, send: abandonRequests(interval)},
		)
	}
	return all
}

// loss describes the one-way messages that the mesh may lose under a fault. The zero value allows none.
type loss struct {
	// senders selects the workloads by the phase in which they start.
	senders []phase
	// unnoticed means that the loss happens where the caller's proxy can't see it.
	unnoticed bool
	// uncounted means that the proxy's counter can't be relied on at all, even for abandoned requests.
	uncounted bool
}

var (
	// lossInFlight is for faults that cut open connections, whether or not they use the mesh.
	lossInFlight = loss{senders: []phase{before}, unnoticed: true}
	// lossUntilHealed is for proxies that crash, and for releases that don't hold messages.
	lossUntilHealed = loss{senders: []phase{before, during}, uncounted: true}
)

// messageRoute is the numbered messages of a trial on one route.
type messageRoute struct {
	*senderProcess
	direct bool
	// reports is set once the senders have finished.
	reports map[string]*sendReport
}

// startMessages returns once messages arrive over both routes.
func (tr *trial) startMessages(f fault) {
	interval := max(minMessageInterval, f.duration/messagesPerFault)
	start := func(label string, via func(service) route) *senderProcess {
		routes := map[service]route{}
		for _, to := range messageServices {
			routes[to] = via(to)
		}
		return tr.startSenders(senderJob{Label: label, Interval: interval}, routes)
	}

	tr.messages = []*messageRoute{
		{senderProcess: start("direct", tr.directRoute), direct: true},
		{senderProcess: start("mesh", tr.meshRoute)},
	}

	check.Eventually(tr.t, "the first messages arrive", func() bool {
		received := tr.listMessages()
		for _, over := range tr.messages {
			for _, w := range over.workloads {
				if w.starts == before && len(over.arrivalsOf(w, received)) == 0 {
					return false
				}
			}
		}
		return true
	})
}

func (tr *trial) signalSenders(signal syscall.Signal) {
	for _, over := range tr.messages {
		over.Kill(signal)
	}
}

// checkMessages requires that one-way messages arrive exactly once, that abandoned requests don't run late, and that the caller's
// proxy counts what it drops. The fault was in full effect until the monotonic time lastedUntil.
func (tr *trial) checkMessages(f fault, lastedUntil int64) {
	for _, over := range tr.messages {
		over.reports = over.awaitReports(tr.t)
	}

	tr.awaitMessages(f.duration, func(received map[string]arrivals) bool {
		return !slices.ContainsFunc(tr.messages, func(over *messageRoute) bool { return len(tr.missingMessages(f, over, received)) > 0 })
	})

	received := tr.listMessages()
	for _, over := range tr.messages {
		tr.t.Logf("%s: %s", over.label, over.summary(received))
		for _, problem := range slices.Concat(tr.missingMessages(f, over, received), over.wrongMessages(f, received, lastedUntil)) {
			tr.t.Errorf("%s: %s", over.label, problem)
		}
	}
}

// missingMessages describes the messages that should have arrived or been counted as lost. More time can still fix these problems.
func (tr *trial) missingMessages(f fault, over *messageRoute, received map[string]arrivals) (problems []string) {
	lost, dropped := 0, 0
	for _, w := range over.workloads {
		report, arrived := over.reports[w.name], over.arrivalsOf(w, received)
		silent, _ := report.lost(arrived)

		switch {
		case w.abandons:
			dropped += len(report.dropped(arrived))
		case over.mayLose(f, w):
			lost += len(silent)
		default:
			problems = append(problems, report.describe(w, "were lost, and the sender saw no error", silent)...)
		}
	}

	if over.direct || f.loses.uncounted {
		return problems
	}

	want := 0
	if !f.loses.unnoticed {
		want += lost
	}
	// On a busy machine, any number of clients can time out before they read a reset.
	if check.Full() && !f.runsLate {
		want += max(0, dropped-racingResets)
	}

	if want == 0 {
		return problems
	}
	if counted := sumMetric(tr.caller, "mesh_lost_sessions_total"); counted < want {
		problems = append(problems,
			fmt.Sprintf("%d one-way messages and %d abandoned requests never arrived, but the proxy counted %d", lost, dropped, counted))
	}
	return problems
}

// wrongMessages describes the messages that were duplicated, refused, or run too late.
func (over *messageRoute) wrongMessages(f fault, received map[string]arrivals, lastedUntil int64) (problems []string) {
	// A slow proxy may deliver a request late, as a slow server does, and the short form runs on overloaded machines.
	limit := check.Size(8*time.Second, faultSlack)
	// If the fault ends during a session's first attempt, the proxy never learns of it.
	cutoff := lastedUntil - int64(check.Size(8*time.Second, 2*time.Second))

	for _, w := range over.workloads {
		report, arrived := over.reports[w.name], over.arrivalsOf(w, received)
		problems = append(problems, report.describe(w, "arrived more than once", arrived.duplicates())...)

		switch {
		case w.abandons && !f.runsLate && !f.random:
			what := fmt.Sprintf("ran more than %s after the client gave up", limit)
			late := slices.DeleteFunc(report.late(arrived, limit), func(number int) bool { return report.FailedAt[number] > cutoff })
			problems = append(problems, report.describe(w, what, late)...)
		case !w.abandons && !over.mayRefuse(f, w):
			_, noticed := report.lost(arrived)
			problems = append(problems, report.describe(w, "were lost, and the sender saw an error", noticed)...)
		}
	}
	return problems
}

// mayLose reports whether a workload's messages may be lost although their sender saw no error.
func (over *messageRoute) mayLose(f fault, w messageWorkload) bool {
	if over.direct {
		return w.starts == before && (f.breaks.has(cell{phase: throughout}) || f.breaks.has(cell{phase: during}))
	}
	return slices.Contains(f.loses.senders, w.starts)
}

// mayRefuse reports whether a workload's senders may see errors.
func (over *messageRoute) mayRefuse(f fault, w messageWorkload) bool {
	if over.mayLose(f, w) || w.starts != after && f.breaks.has(cell{phase: during}) {
		return true
	}

	// A sender that stalls between connecting and writing is a client that stays connected, which the proxy fails quickly.
	return !over.direct && !check.Full()
}

func (over *messageRoute) summary(received map[string]arrivals) string {
	var messages, delivered, requests, failed, ran int
	for _, w := range over.workloads {
		report, arrived := over.reports[w.name], over.arrivalsOf(w, received)
		if w.abandons {
			requests += report.Sent
			failed += len(report.Errors)
			ran += len(report.late(arrived, 0))
		} else {
			messages += report.Sent
			delivered += len(arrived)
		}
	}

	return fmt.Sprintf("%d of %d one-way messages arrived; clients gave up on %d of %d requests, and %d of those ran afterward",
		delivered, messages, failed, requests, ran)
}

// lost returns the numbers of the missing messages whose sender saw no error, and of those whose sender did.
func (r *sendReport) lost(received arrivals) (silent, noticed []int) {
	for number := range r.Sent {
		switch {
		case len(received[number]) > 0:
		case r.Errors[number] == "":
			silent = append(silent, number)
		default:
			noticed = append(noticed, number)
		}
	}
	return silent, noticed
}

// dropped returns the numbers of the abandoned requests that never ran.
func (r *sendReport) dropped(received arrivals) []int {
	_, failed := r.lost(received)
	return slices.DeleteFunc(failed, func(number int) bool { return r.Errors[number] != errAbandoned.Error() })
}

// late returns the numbers of the messages that arrived more than limit after their sender had failed.
func (r *sendReport) late(received arrivals, limit time.Duration) (numbers []int) {
	for number, failedAt := range r.FailedAt {
		if times := received[number]; len(times) > 0 && time.Duration(slices.Max(times)-failedAt) > limit {
			numbers = append(numbers, number)
		}
	}
	return numbers
}

// duplicates returns the numbers of the messages that arrived more than once.
func (a arrivals) duplicates() (numbers []int) {
	for number, times := range a {
		if len(times) > 1 {
			numbers = append(numbers, number)
		}
	}
	return numbers
}

// describe returns a line about what happened to some of a workload's messages, or nothing if there are none.
func (r *sendReport) describe(w messageWorkload, what string, numbers []int) []string {
	if len(numbers) == 0 {
		return nil
	}

	first, last := slices.Min(numbers), slices.Max(numbers)
	line := fmt.Sprintf("%s: %d of %d messages %s (between #%d and #%d) %s", w.name, len(numbers), r.Sent, what, first, last, r.Errors[first])
	return []string{strings.TrimSpace(line)}
}
