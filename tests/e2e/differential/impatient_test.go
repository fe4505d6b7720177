//go:build integration

package differential_test

import (
	"context"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
)

const (
	// By default, this many calls to an unreachable upstream may wait for this long.
	maxWaitingCalls = 2
	maxWait         = 10 * time.Second

	// impatientSlack is the time that a proxy needs to detect a silent link.
	impatientSlack = time.Second
	impatientBurst = 12
)

// TestUnreachableUpstream requires that, with the default policy, an outage doesn't tie up a client that relies on its connect timeout.
// In the mesh, that timeout covers only the connection to the local proxy.
func TestUnreachableUpstream(t *testing.T) {
	skipUnlessFull(t)

	onBothKernels(t, "outage", func(s *site) {
		heal := s.dropPackets()
		compareImpatient(s, "fixed workers", impatientClient.waitsForWorker, requireSimilarTimes)
		compareImpatient(s, "connect timeout", impatientClient.failingBurst, requireFastFailures)

		want := len(byteServices) * (impatientBurst - maxWaitingCalls)
		if got := sumMetric(s.caller, "mesh_upstream_unreachable_total"); got < want {
			s.t.Errorf("the proxy counted %d calls to unreachable upstreams, want at least %d", got, want)
		}

		heal()
		compareImpatient(s, "recovery", impatientClient.successfulBurst, requireSimilarTimes)
	})
}

// compareImpatient runs a measurement for each protocol on both routes, all at the same time.
func compareImpatient(
	s *site, name string, measure func(impatientClient) []time.Duration, compare func(t *testing.T, direct, mesh []time.Duration),
) {
	var subtests sync.WaitGroup
	for _, to := range byteServices {
		subtests.Go(func() {
			s.t.Run(name+" "+to.name, func(t *testing.T) {
				control := make(chan []time.Duration)
				go func() { control <- measure(impatientClient{t: t, via: s.directRoute(to), to: to}) }()

				mesh := measure(impatientClient{t: t, via: s.meshRoute(to), to: to})
				direct := <-control

				t.Logf("median and maximum: %s and %s through the mesh, %s and %s directly",
					median(mesh), slices.Max(mesh), median(direct), slices.Max(direct))
				compare(t, direct, mesh)
			})
		})
	}
	subtests.Wait()
}

func requireSimilarTimes(t *testing.T, direct, mesh []time.Duration) {
	t.Helper()
	check.Target(t, "the longest wait", slices.Max(mesh), timeLimit(slices.Max(direct), impatientSlack))
}

func requireFastFailures(t *testing.T, direct, mesh []time.Duration) {
	t.Helper()

	limit := timeLimit(slices.Max(direct), impatientSlack)
	if slow := countAbove(mesh, limit); slow > maxWaitingCalls {
		t.Errorf("%d of %d calls took more than %s to fail, want at most %d", slow, len(mesh), limit, maxWaitingCalls)
	}
	check.Target(t, "the slowest call", slices.Max(mesh), maxWait+impatientSlack)
}

// impatientClient makes each call on a new connection, with a connect timeout but no response timeout.
type impatientClient struct {
	t   *testing.T
	via route
	to  service
}

func (c impatientClient) call(ctx context.Context) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	via := c.via
	via.connectTimeout = time.Second
	return shortRequest(ctx, via.client(ctx, c.to))
}

// waitsForWorker simulates an application with a fixed number of workers. Every second, it serves a page that calls the upstream,
// and one that doesn't. It returns how long each of the latter waited for a worker.
func (c impatientClient) waitsForWorker() []time.Duration {
	const (
		workers = 8
		seconds = 20
	)

	ctx, cancel := context.WithCancel(c.t.Context())
	busy := make(chan struct{}, workers)
	serve := func(page func() error) *timedCall {
		return startTimed(func() error {
			busy <- struct{}{}
			defer func() { <-busy }()
			return page()
		})
	}

	var dependent, independent []*timedCall
	ticks := time.Tick(time.Second)
	for range seconds {
		dependent = append(dependent, serve(func() error { return c.call(ctx) }))
		independent = append(independent, serve(func() error { return nil }))
		<-ticks
	}

	cancel()
	c.awaitFailures(dependent)
	waits, _ := awaitCalls(independent)
	return waits
}

func (c impatientClient) failingBurst() []time.Duration { return c.awaitFailures(c.startBurst()) }

func (c impatientClient) successfulBurst() []time.Duration {
	times, errs := awaitCalls(c.startBurst())
	if len(errs) > 0 {
		c.t.Errorf("%d calls to %s failed after the outage: %v", len(errs), c.via.address, errs[0])
	}
	return times
}

func (c impatientClient) startBurst() (calls []*timedCall) {
	ctx, cancel := context.WithTimeout(c.t.Context(), 2*maxWait)
	c.t.Cleanup(cancel)

	for range impatientBurst {
		calls = append(calls, startTimed(func() error { return c.call(ctx) }))
	}
	return calls
}

func (c impatientClient) awaitFailures(calls []*timedCall) []time.Duration {
	times, errs := awaitCalls(calls)
	if len(errs) < len(calls) {
		c.t.Errorf("the outage had no effect on %d calls to %s", len(calls)-len(errs), c.via.address)
	}
	return times
}

// sumMetric returns the total of a proxy's counter over all its labels.
func sumMetric(host *meshtest.Host, name string) (sum int) {
	for line := range strings.Lines(meshtest.Get(host.Client(&http.Transport{DisableKeepAlives: true}), host.MetricsURL)) {
		if strings.HasPrefix(line, name) {
			fields := strings.Fields(line)
			sum += check.Must(strconv.Atoi(fields[len(fields)-1]))
		}
	}
	return sum
}
