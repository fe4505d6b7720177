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
	"github.com/meshd/meshd/tests/check"
)

var alertsProgram = flag.String("meshd", "../../../bin/meshd", "`path` of meshd for BenchmarkAlerts")

// BenchmarkAlerts measures a real server's CPU time for one evaluation of the alerts. The mesh grows in proportion to its agents.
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
				var failing atomic.Bool
				go l.mesh.ServeTraffic(ctx, f, failing.Load) //nolint:errcheck // a failure shows as missing alerts
				b.ReportMetric(millis(l.scanTime(ctx, b, 0)), "healthy-cpu-ms")
				failing.Store(true)
				b.ReportMetric(millis(l.scanTime(ctx, b, n+1)), "failing-cpu-ms")
				return nil
			}))
		})
	}
}

// scanTime returns the median CPU time of the scans, each of which must find so many alerts.
func (l *largeMesh) scanTime(ctx context.Context, b *testing.B, want int) time.Duration {
	b.Helper()
	api := check.Must(l.store.admin(0))
	var took []time.Duration
	for range 5 {
		<-time.After(time.Second + time.Duration(l.out.Agents)*10*time.Millisecond) // until the cache expires
		before := check.Must(load.CPU(l.cluster.pids()))
		all := check.Must(api.Alerts(ctx)).Alerts
		took = append(took, check.Must(load.CPU(l.cluster.pids()))-before)
		if len(all) != want || slices.ContainsFunc(all, func(a client.Alert) bool { return a.Code != "errors" }) {
			b.Errorf("got %d alerts, want %d: %+v", len(all), want, all[:min(len(all), 2)])
		}
	}
	b.Log(took)
	return agents.Percentile(slices.Sorted(slices.Values(took)), 0.5)
}
