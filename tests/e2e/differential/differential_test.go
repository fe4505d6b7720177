//go:build integration

// Package differential_test checks that the mesh is never worse than a direct connection. It runs the
// same workloads over both routes at the same time, under each fault. It needs root.
package differential_test

import (
	"context"
	"fmt"
	"os"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
	"github.com/meshd/meshd/tests/testutil/programs"
)

// roundsPerFault is how many rounds of calls are spread over a fault's duration.
const roundsPerFault = 3

// startups limits how many sites start at once. Starting takes most of a site's CPU time.
var startups = make(chan struct{}, 2)

func TestMain(m *testing.M) {
	if len(os.Args) == 3 && os.Args[1] == appArgument {
		runApp(os.Args[2])
	}
	if len(os.Args) == 3 && os.Args[1] == senderArgument {
		runSenders(os.Args[2])
	}
	if len(os.Args) > 2 && os.Args[1] == oldKernelArgument {
		panic(execOnOldKernel(os.Args[2:]))
	}
	meshtest.Main(m)
}

func skipUnlessFull(t *testing.T) {
	t.Helper()
	if !check.Full() {
		t.Skip("this test is slow, or needs an idle machine; run make differential")
	}
}

// TestAgainstDirect requires the mesh to succeed wherever a direct connection does. With FULL=1, it also compares their times.
func TestAgainstDirect(t *testing.T) {
	t.Parallel()

	selected := slices.DeleteFunc(faults(), func(f fault) bool { return !f.short && !check.Full() })

	// Each site's recovery is a burst of handshakes. With more sites at once, the times would show their competition for the CPU.
	sites := 12
	if check.Full() {
		sites = 2 * runtime.NumCPU()
	}

	forEachFault(t, selected, sites, func(t *testing.T, f fault) {
		t.Helper()

		// The short form runs on overloaded machines, where a healthy proxy can be silent for longer than the default timeouts.
		if !check.Full() {
			f.site.patient = true
		}

		tr := runTrial(t, f)
		results := tr.mesh.outcomes()
		requireSuccess(t, "only the mesh failed", results, f.mustSucceed)
		if check.Full() {
			tr.compareTimes(f)
		}

		if exception, ok := exceptions[f.name]; ok {
			failed := failures(results, func(c cell) bool { return exception.cells(c) && !f.breaks.has(c) })
			t.Logf("%d explained differences: %s\n%s", len(failed), exception.reason, strings.Join(failed, "\n"))
		}
	})
}

// TestMixedReleases requires that upgrading one of two proxies breaks nothing that worked before.
func TestMixedReleases(t *testing.T) {
	t.Parallel()

	selected := slices.DeleteFunc(faults(), func(f fault) bool { return !f.mixed })
	forEachFault(t, selected, 3, func(t *testing.T, f fault) {
		t.Helper()
		compareWithRelease(t, f, programs.Latest())
	})
}

// compareWithRelease runs a fault with a release's proxy on both sides, and on each side alone.
func compareWithRelease(t *testing.T, f fault, old programs.Release) {
	t.Helper()

	// A release may drop one-way messages, or run abandoned requests, but it must not duplicate either.
	f.loses, f.runsLate = lossUntilHealed, true

	var trials errgroup.Group
	start := func(name string, caller, destination programs.Release, results *outcomes) {
		mixed := f
		mixed.site.caller.Proxy = caller
		mixed.site.destination.Proxy = destination

		trials.Go(func() error {
			t.Run(old.Version+" "+name, func(t *testing.T) { *results = runTrial(t, mixed).mesh.outcomes() })
			return nil
		})
	}

	var baseline, oldCaller, oldDestination outcomes
	start("both", old, old, &baseline)
	start("caller", old, meshtest.Checkout(), &oldCaller)
	start("destination", meshtest.Checkout(), old, &oldDestination)
	_ = trials.Wait()

	worked := reliableCells(baseline, f.mustSucceed)
	requireSuccess(t, "worse than "+old.Version+" with only the destination upgraded", oldCaller, worked)
	requireSuccess(t, "worse than "+old.Version+" with only the caller upgraded", oldDestination, worked)
}

// reliableCells selects the candidates that didn't succeed by luck. Calls compete for the proxy's
// pooled connections, so if one fails, any other call in that phase could have failed instead.
func reliableCells(results outcomes, candidates selector) selector {
	unreliable := map[phase]bool{}
	for c, err := range results {
		if err != nil && candidates(c) && c.phase != throughout {
			unreliable[c.phase] = true
		}
	}

	return func(c cell) bool {
		return candidates(c) && results[c] == nil && !unreliable[c.phase]
	}
}

// forEachFault runs subtests concurrently, longest first. They mostly wait, so the limit doesn't depend on the number of CPUs.
func forEachFault(t *testing.T, selected []fault, limit int, test func(*testing.T, fault)) {
	t.Helper()
	slices.SortStableFunc(selected, func(a, b fault) int { return int(b.duration - a.duration) })

	var subtests errgroup.Group
	subtests.SetLimit(limit)
	for _, f := range selected {
		subtests.Go(func() error {
			t.Run(f.name, func(t *testing.T) { test(t, f) })
			return nil
		})
	}
	_ = subtests.Wait()
}

// trial is a site with traffic on both routes.
type trial struct {
	*site
	direct, mesh         *traffic
	messages             []*messageRoute
	injectedAt, healedAt time.Time
}

// runTrial runs the workloads through a fault, and checks the direct results and the numbered messages.
func runTrial(t *testing.T, f fault) *trial {
	t.Helper()

	// Both also end if the test fails, so that no session is left waiting.
	injected, markInjected := context.WithCancel(t.Context())
	defer markInjected()
	healed, markHealed := context.WithCancel(t.Context())
	defer markHealed()

	tr := startTrial(t, f, injected.Done(), healed.Done())

	tr.injectedAt = time.Now()
	heal := f.inject(tr)
	markInjected()
	tr.signalSenders(injectedSignal)

	rounds := time.Tick(f.duration / roundsPerFault)
	now := onset
	for range roundsPerFault {
		tr.startCalls(now)
		now = during
		<-rounds
	}

	lastedUntil := monotonicNow()
	heal()
	tr.healedAt = time.Now()
	markHealed()
	tr.signalSenders(healedSignal)
	tr.startCalls(after)

	// TCP backs off, so the next retransmission can take as long as the fault did.
	deadline := tr.healedAt.Add(f.duration + check.Timeout)
	lastDirect := tr.direct.await(deadline, f.worksDirectly)
	lastMesh := tr.mesh.await(deadline, f.mustSucceed)
	t.Logf("after the fault, direct traffic finished in %.1f s, and mesh traffic in %.1f s, ending with %s",
		lastDirect.finished.Sub(tr.healedAt).Seconds(), lastMesh.finished.Sub(tr.healedAt).Seconds(), lastMesh.cell)

	requireSuccess(t, "direct traffic failed, which the fault's row doesn't expect", tr.direct.outcomes(), f.worksDirectly)
	tr.checkMessages(f, lastedUntil)
	return tr
}

// startTrial returns once all sessions are established, a round of calls has filled the pools, and numbered messages are arriving.
func startTrial(t *testing.T, f fault, injected, healed <-chan struct{}) *trial {
	t.Helper()

	startups <- struct{}{}
	defer func() { <-startups }()

	s := startSite(t, f.site)
	all := slices.Concat(workloads, f.workloads)
	tr := &trial{site: s, direct: newTraffic(s, s.directRoute, all), mesh: newTraffic(s, s.meshRoute, all)}

	for _, member := range poolMembers {
		tr.fillPool(member, injected, healed)
	}
	tr.establish(all, injected, healed)

	tr.startCalls(before)
	tr.await(before)
	tr.startMessages(f)
	return tr
}

// establish starts sessions on both routes, and waits until they are established.
func (tr *trial) establish(selected []workload, injected, healed <-chan struct{}) {
	tr.direct.startSessions(tr.t.Context(), selected, injected, healed)
	tr.mesh.startSessions(tr.t.Context(), selected, injected, healed)
	tr.await(before)
}

func (tr *trial) startCalls(now phase) {
	tr.direct.startCalls(tr.t.Context(), now)
	tr.mesh.startCalls(tr.t.Context(), now)
}

// await waits for the work of some phases on both routes.
func (tr *trial) await(phases ...phase) {
	deadline := time.Now().Add(check.Timeout)
	tr.direct.await(deadline, in(phases...))
	tr.mesh.await(deadline, in(phases...))
}

func requireSuccess(t *testing.T, problem string, results outcomes, selected selector) {
	t.Helper()

	failed := failures(results, selected)
	if len(failed) > 0 {
		t.Errorf("%s, in %d of %d cells:\n%s", problem, len(failed), len(results), strings.Join(failed, "\n"))
	}
}

func failures(results outcomes, selected selector) []string {
	var failed []string
	for c, err := range results {
		if err != nil && selected(c) {
			failed = append(failed, fmt.Sprintf("%s: %v", c, err))
		}
	}

	slices.Sort(failed)
	return failed
}
