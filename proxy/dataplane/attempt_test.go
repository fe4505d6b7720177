package dataplane_test

import (
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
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

func TestWaitingSessionSeesARestrictedPlan(t *testing.T) {
	t.Parallel()

	for name, test := range map[string]struct {
		change func(*proxy.Listener, *proxy.Cluster)
		want   dataplane.Reason
	}{
		"its workload is removed": {
			func(l *proxy.Listener, _ *proxy.Cluster) { l.Workloads = l.Workloads[1:] }, dataplane.ReasonDenied,
		},
		"its upstream is denied": {
			func(_ *proxy.Listener, c *proxy.Cluster) { c.Denied, c.Endpoints = "denied by default", nil }, dataplane.ReasonDenied,
		},
		"its upstream switches to HTTP": {
			func(_ *proxy.Listener, c *proxy.Cluster) { c.Protocol = catalog.ProtocolHTTP }, dataplane.ReasonProtocol,
		},
		"its listener passes to another service": {
			func(l *proxy.Listener, _ *proxy.Cluster) { l.Source = service("batch") }, dataplane.ReasonConnect,
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			m := newMesh(t, options{protocol: catalog.ProtocolTCP, apps: []string{serveTCP(t, echo)}, intention: allow()})
			caller := proxy.Process{User: 1000}

			listener, cluster := m.a.plan.Listeners[0], m.a.plan.Clusters[0]
			listener.Kind, listener.Workloads = proxy.ListenGuarded, []proxy.Workload{{User: &caller.User}, {User: new(caller.User + 1)}}

			apply := func() {
				m.a.plan.Listeners, m.a.plan.Clusters = []proxy.Listener{listener}, []proxy.Cluster{cluster}
				m.a.apply()
			}
			apply()

			got := dataplane.RetrySession(t.Context(), m.a.plane, listener.Name, caller, func() {
				test.change(&listener, &cluster)
				apply()
			})
			same(t, "reason", got, test.want)
		})
	}
}
