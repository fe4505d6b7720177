package dataplane_test

import (
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/dataplane"
)

func TestAttemptTimings(t *testing.T) {
	t.Parallel()

	const forever, callerWaits, policyWaits = time.Hour, `"timeouts": {"connect": "30s"}`, `"settings": {"timeouts": {"connect": "30s"}}`

	// Calls start 4 s apart, except that the third and fourth start together.
	starts := []time.Duration{0, 4 * time.Second, 8 * time.Second, 8 * time.Second, 12 * time.Second}

	for name, test := range map[string]struct {
		instances int
		traffic   string
		outage    time.Duration
		survivor  bool
		want      string // for each call, "ok" or the time after which it fails
	}{
		"one instance":                {instances: 1, outage: forever, want: "10s 10s 1s 1s 10s"},
		"three instances":             {instances: 3, outage: forever, want: "10s 10s 1s 1s 10s"},
		"one of three survives":       {instances: 3, outage: forever, survivor: true, want: "ok ok ok ok ok"},
		"a short outage":              {instances: 1, outage: 7 * time.Second, want: "ok ok ok ok ok"},
		"the caller's timeout":        {instances: 3, traffic: callerWaits, outage: forever, want: "30s 30s 30s 30s 30s"},
		"the policy's timeout":        {instances: 1, traffic: policyWaits, outage: forever, want: "30s 30s 30s 30s 30s"},
		"a timeout beyond the outage": {instances: 1, traffic: callerWaits, outage: 25 * time.Second, want: "ok ok ok ok ok"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			m := newMesh(t, options{protocol: catalog.ProtocolTCP, apps: slices.Repeat([]string{nobody(t)}, test.instances), intention: allow()})
			m.route(test.traffic)

			synctest.Test(t, func(t *testing.T) {
				recovery := time.Now().Add(test.outage)
				network := func(instance string, timeout time.Duration) (time.Duration, bool) {
					if time.Now().After(recovery) || test.survivor && instance == m.a.plan.Clusters[0].Endpoints[0].Instance {
						return 0, true
					}

					return timeout, false
				}

				results := make([]string, len(starts))

				var calls sync.WaitGroup
				for i, delay := range starts {
					calls.Go(func() {
						start := <-time.After(delay)

						results[i] = "ok"
						if !dataplane.SimulateCall(m.a.plane, m.a.plan.Listeners[0].Name, network) {
							results[i] = time.Since(start).String()
						}
					})
				}

				calls.Wait()
				same(t, "results", strings.Join(results, " "), test.want)
			})
		})
	}
}

// On a lossy network, several calls of a burst can lose their SYN at once.
func TestLostAttemptsAreRepeatedWhileOthersConnect(t *testing.T) {
	t.Parallel()

	m := newMesh(t, options{protocol: catalog.ProtocolTCP, apps: []string{nobody(t)}, intention: allow()})

	synctest.Test(t, func(t *testing.T) {
		start := time.Now()

		var calls sync.WaitGroup
		for i := range 10 {
			network := func(_ string, timeout time.Duration) (time.Duration, bool) {
				if i > 0 && time.Now().Equal(start) {
					return timeout, false
				}

				return time.Millisecond, true
			}

			calls.Go(func() {
				same(t, "connected", dataplane.SimulateCall(m.a.plane, m.a.plan.Listeners[0].Name, network), true)
			})
		}

		calls.Wait()
	})
}

// A stall can make all of a burst's attempts time out together, and HTTP/2 requests share one attempt.
func TestOneTimeoutFailsNoCall(t *testing.T) {
	t.Parallel()

	m := newMesh(t, options{protocol: catalog.ProtocolTCP, apps: []string{nobody(t)}, intention: allow()})

	synctest.Test(t, func(t *testing.T) {
		start := time.Now()
		network := func(string, time.Duration) (time.Duration, bool) { return time.Second, time.Now().After(start) }

		var calls sync.WaitGroup
		for range 10 {
			calls.Go(func() {
				same(t, "connected", dataplane.SimulateCall(m.a.plane, m.a.plan.Listeners[0].Name, network), true)
			})
		}

		calls.Wait()
	})
}
