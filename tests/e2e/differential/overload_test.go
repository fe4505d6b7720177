//go:build integration

package differential_test

import (
	"maps"
	"slices"
	"sync"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
	"github.com/meshd/meshd/tests/testutil/meshtest"
)

// concurrentOverloads is how many overloads run at once. Each has three meshes, which mostly wait.
const concurrentOverloads = 2

// overload is a period in which a proxy can't keep up with its clients.
type overload struct {
	name string
	// bottleneck selects the host whose proxy is slowed down. The direct control slows down the application instead.
	bottleneck func(*site) *meshtest.Host
	// throttled leaves that process a little CPU time, instead of pausing it.
	throttled bool
	duration  time.Duration
	workloads []messageWorkload
	// short includes the overload in the short form.
	short bool
}

// overloads lists the cases, longest first.
func overloads() []overload {
	// Together, these fit into one accept queue of 4,096, which all services share if the caller's traffic is captured.
	mixed := []messageWorkload{
		{name: "steady one-way sender", to: collectorService, starts: before, send: sendSteadily(1000)},
		{name: "one-way burst", to: collectorService, starts: during, send: sendAtOnce(2500, 0)},
		{name: "lingering senders", to: collectorService, starts: during, send: sendAtOnce(200, 3*time.Second)},
		{name: "one-way burst to an auto port", to: autoCollectorService, starts: during, send: sendAtOnce(100, 0)},
		{name: "lingering senders to an auto port", to: autoCollectorService, starts: during, send: sendAtOnce(100, 3*time.Second)},
		{name: "established sender", to: collectorService, starts: before, send: stayConnected},
		{name: "new sender that stays connected", to: collectorService, starts: during, send: stayConnected},
		{name: "TCP pool", to: tcpJobService, starts: during, send: fixedPool(30)},
		{name: "HTTP pool", to: httpJobService, starts: during, send: fixedPool(30)},
	}

	// This exceeds both the accept queue and a caller's share of 20,000 file descriptors, so the sender has to be pushed back.
	flood := []messageWorkload{
		{name: "steady one-way sender", to: collectorService, starts: before, send: sendSteadily(9000)},
		{name: "TCP pool", to: tcpJobService, starts: during, send: fixedPool(30)},
	}

	pools := []messageWorkload{
		{name: "established sender", to: collectorService, starts: before, send: stayConnected},
		{name: "TCP pool", to: tcpJobService, starts: during, send: fixedPool(300)},
		{name: "HTTP pool", to: httpJobService, starts: during, send: fixedPool(300)},
	}

	templates := []overload{
		{name: "paused 30s", duration: 30 * time.Second, workloads: mixed},
		{name: "throttled with pools", throttled: true, duration: 20 * time.Second, workloads: pools},
		{name: "paused 12s in a flood", duration: 12 * time.Second, workloads: flood},
		{name: "paused 6s", duration: 6 * time.Second, workloads: mixed, short: true},
		{name: "paused 1s", duration: time.Second, workloads: mixed},
	}

	var all []overload
	for _, template := range templates {
		caller, destination := template, template

		caller.name = "overload caller " + template.name
		caller.bottleneck = func(s *site) *meshtest.Host { return s.caller }
		caller.short = false

		destination.name = "overload destination " + template.name
		destination.bottleneck = func(s *site) *meshtest.Host { return s.destination }

		all = append(all, caller, destination)
	}
	return all
}

// TestOverload requires every numbered message to arrive exactly once, both directly and through a mesh with default settings.
func TestOverload(t *testing.T) {
	t.Parallel()

	kinds := slices.DeleteFunc(addressKinds(), func(kind addressKind) bool { return !kind.short && !check.Full() })

	var subtests errgroup.Group
	subtests.SetLimit(concurrentOverloads)
	for _, o := range overloads() {
		if o.short || check.Full() {
			subtests.Go(func() error {
				t.Run(o.name, func(t *testing.T) { o.runOnEach(t, kinds) })
				return nil
			})
		}
	}
	_ = subtests.Wait()
}

func (o overload) runOnEach(t *testing.T, kinds []addressKind) {
	t.Helper()

	var subtests sync.WaitGroup
	for _, kind := range kinds {
		subtests.Go(func() {
			t.Run(kind.name, func(t *testing.T) { o.run(t, kind) })
		})
	}
	subtests.Wait()
}

// overloadTrial is one overload on one kind of address.
type overloadTrial struct {
	*site
	overload
	senders *senderProcess
}

func (o overload) run(t *testing.T, kind addressKind) {
	t.Helper()

	s, routes := kind.startSite(t)
	tr := &overloadTrial{site: s, overload: o, senders: s.startSenders(senderJob{Label: "overload", Overload: o.name}, routes)}
	check.Eventually(t, "the first messages arrive", func() bool { return s.countMessages() >= warmupMessages })

	bottleneck := s.app
	if s.Mesh != nil {
		bottleneck = o.bottleneck(s).Proxy.Process
	}
	if o.throttled {
		tr.throttleProcess(bottleneck)
	} else {
		tr.pauseProcess(bottleneck)
	}
	tr.senders.Kill(healedSignal)
	healedAt := time.Now()

	reports := tr.senders.awaitReports(t)
	s.awaitMessages(o.duration, func(received map[string]arrivals) bool {
		return !slices.ContainsFunc(o.workloads, func(w messageWorkload) bool {
			silent, _ := reports[w.name].lost(tr.senders.arrivalsOf(w, received))
			return len(silent) > 0
		})
	})

	received := s.listMessages()
	t.Logf("%d messages arrived, ending %.1f s after the fault", s.countMessages(), time.Since(healedAt).Seconds())

	// Once a proxy has hung for this long, HTTP requests fail as they do in an outage, so that they don't tie up their clients' workers.
	const hungAfter = 15 * time.Second
	mayBeUnreachable := s.Mesh != nil && o.bottleneck(s) == s.destination && !o.throttled && o.duration >= hungAfter

	for _, w := range o.workloads {
		for _, problem := range reports[w.name].problems(w, tr.senders.arrivalsOf(w, received), mayBeUnreachable) {
			t.Errorf("%s: %s", kind.name, problem)
		}
	}

	if t.Failed() && s.Mesh != nil {
		t.Logf("alerts:\n%s", s.Servers[0].Meshctl("alerts").Stdout)
	}
}

// pauseProcess suspends a process, as a live migration or heavy swapping does. Its kernel keeps running.
func (tr *overloadTrial) pauseProcess(process *machines.Process) {
	process.Freeze(tr.t)
	defer process.Thaw(tr.t)

	tr.senders.Kill(injectedSignal)
	time.Sleep(tr.duration)

	if process == tr.app {
		return
	}

	received := tr.listMessages()
	for _, w := range tr.workloads {
		if w.starts != before && len(tr.senders.arrivalsOf(w, received)) > 0 {
			tr.t.Errorf("the fault had no effect: %s bypassed the paused proxy", w.name)
		}
	}
}

// throttleProcess lets a process run for 5% of the time, as a CPU quota does.
func (tr *overloadTrial) throttleProcess(process *machines.Process) {
	tr.senders.Kill(injectedSignal)

	for end := time.Now().Add(tr.duration); time.Now().Before(end); {
		check.NoError(tr.t, syscall.Kill(-process.PID(), syscall.SIGSTOP))
		time.Sleep(95 * time.Millisecond)
		process.Thaw(tr.t)
		time.Sleep(5 * time.Millisecond)
	}
}

// problems describes everything that went wrong with a workload of an overload.
func (r *sendReport) problems(w messageWorkload, received arrivals, mayBeUnreachable bool) []string {
	if len(received) == 0 && len(r.Errors) == 0 {
		return []string{w.name + ": no message arrived"}
	}

	silent, noticed := r.lost(received)
	noticed = slices.DeleteFunc(noticed, func(number int) bool { return mayBeUnreachable && r.Errors[number] == errUnreachable.Error() })
	failed := slices.DeleteFunc(slices.Collect(maps.Keys(r.Errors)), func(number int) bool { return len(received[number]) == 0 })

	return slices.Concat(
		r.describe(w, "were lost, and the sender saw no error", silent),
		r.describe(w, "were lost, and the sender saw an error", noticed),
		r.describe(w, "arrived, but the sender saw an error", failed),
		r.describe(w, "arrived more than once", received.duplicates()),
	)
}
