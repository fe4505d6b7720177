package main

import (
	"context"
	"flag"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/bench/agents"
	"github.com/meshd/meshd/tests/bench/load"
	"github.com/meshd/meshd/tests/testutil/check"
)

var alertsProgram = flag.String("meshd", "../../../bin/meshd", "`path` of meshd for BenchmarkAlerts")

// BenchmarkAlerts measures a real server's CPU time for a scan of the alerts. The mesh grows in proportion to its agents.
// Run make build FULL=1 first.
func BenchmarkAlerts(b *testing.B) {
	for _, n := range []int{100, 1000} {
		b.Run(fmt.Sprint(n), func(b *testing.B) {
			c, err := begin(b.Context(), meshName, check.Must(options{meshd: *alertsProgram, servers: 1}.store(meshName, b.TempDir())), 1)
			defer func() { check.NoError(b, c.close()) }()
			check.NoError(b, err)
			l := check.Must(newLargeMesh([]*cluster{c}, agents.Size{Agents: n, Services: n, Instances: 4 * n, Upstreams: 1}))
			l.atOnce = crowdAtOnce
			check.NoError(b, l.mesh.Join(b.Context()))
			check.NoError(b, l.connect(b.Context(), func(ctx context.Context, f *agents.Fleet) error {
				check.NoError(b, l.mesh.Register(ctx, f))
				_, _, err := l.mark(ctx, f, "in-step") // the registrations must not be measured
				check.NoError(b, err)

				// The measurement outlasts the timeout for filling the mesh.
				ctx, stop := context.WithCancel(context.WithoutCancel(ctx))
				defer stop()

				var incident atomic.Pointer[agents.Incident]
				incident.Store(&agents.Incident{})
				var failures atomic.Int64
				go l.mesh.ServeTraffic(ctx, f, func() agents.Incident { return *incident.Load() }, func(error) { failures.Add(1) })

				l.measureScans(ctx, b, "healthy", 0)
				incident.Store(&agents.Incident{EndpointSince: time.Now().Add(-90 * time.Second)})
				l.measureScans(ctx, b, "partial", n/20)
				incident.Store(&agents.Incident{HalfFail: true})
				l.measureScans(ctx, b, "failing", n+1)

				if failures.Load() > 0 {
					b.Errorf("the agents lost their query streams %d times", failures.Load())
				}
				return nil
			}))
		})
	}
}

// measureScans polls the alerts at the leader's own pace, and reports all of the server's CPU time for each interval. The last response
// must have so many alerts. There are enough intervals to include the queries that run only now and then: the baselines, and the
// evaluation over minutes.
func (l *largeMesh) measureScans(ctx context.Context, b *testing.B, name string, want int) {
	b.Helper()

	const (
		scans    = 9
		interval = 10*time.Second + 200*time.Millisecond // just after the cache expires
	)

	api := check.Must(l.store.admin(0))
	var all []client.Alert

	start, before := time.Now(), check.Must(load.CPU(l.cluster.pids()))
	for range scans {
		next := time.After(interval)

		list, err := api.Alerts(ctx)
		if err != nil {
			b.Errorf("%s: %v", name, err)
		}
		all = list.Alerts

		<-next
	}

	used := check.Must(load.CPU(l.cluster.pids())) - before
	b.Logf("%s: %s of CPU time in %s", name, used, time.Since(start).Round(time.Second))
	b.ReportMetric(millis(used/scans), name+"-cpu-ms")

	if len(all) != want || slices.ContainsFunc(all, func(a client.Alert) bool { return a.Code != "errors" }) {
		b.Errorf("%s: got %d alerts, want %d: %+v", name, len(all), want, all[:min(len(all), 2)])
	}
}
