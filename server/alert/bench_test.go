//go:build unix

package alert_test

import (
	"fmt"
	"log/slog"
	"syscall"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/alert"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/tests/testutil/check"
)

// BenchmarkScan measures a new leader's first three scans, including the other servers' share, but not gRPC.
func BenchmarkScan(b *testing.B) {
	for _, size := range []struct{ hosts, servers int }{{1000, 1}, {1000, 3}, {5000, 3}} {
		b.Run(fmt.Sprintf("hosts=%d/servers=%d", size.hosts, size.servers), func(b *testing.B) {
			f := &fleet{hosts: size.hosts, perHost: 20}
			f.start(b, size.servers)

			start := time.Now()
			interval := min(time.Duration(size.hosts)*10*time.Millisecond, 15*time.Second)
			scan := func() (alerts int) {
				detect := f.detector()
				for i := range 3 {
					alerts += len(detect(b.Context(), nil, start.Add(time.Duration(i)*interval)))
				}

				return alerts
			}

			for range 10 { // until the agents have cached their responses
				scan()
				if f.generated.Swap(0) == 0 {
					break
				}
			}

			b.ReportAllocs()
			before := cpuTime(b)
			for b.Loop() {
				if alerts := scan(); alerts > 0 {
					b.Errorf("got %d alerts, want none", alerts)
				}
			}
			b.ReportMetric((cpuTime(b)-before).Seconds()/float64(b.N), "cpu-s/op")
		})
	}
}

// BenchmarkScanUnjoinedNodes measures a scan right after many nodes were created, before their hosts have joined.
func BenchmarkScanUnjoinedNodes(b *testing.B) {
	for _, nodes := range []int{1000, 5000, 20000} {
		b.Run(fmt.Sprintf("nodes=%d", nodes), func(b *testing.B) {
			s := &simulation{state: state.New(store.NewMemory(), slog.New(slog.DiscardHandler))}
			go s.state.Run(b.Context()) //nolint:errcheck // it ends with the benchmark

			for i := range nodes {
				name := fmt.Sprintf("vm-%05d", i)
				s.events = append(s.events, nodeCreated(name, time.Now()))

				_, err := s.state.Update(b.Context(), func(tx *state.Tx) error { return state.Nodes.Put(tx, name, catalog.Node{Name: name}) })
				check.NoError(b, err)
			}

			detect := alert.Analyze(alert.Mesh{
				TrustDomain: trustDomain, StartupTime: time.Hour, State: s.state.Snapshot, Hosts: func() alert.Hosts { return s },
				Events: func(func(*client.TimelineEvent) bool) []*client.TimelineEvent { return s.events },
			})

			before := cpuTime(b)
			for b.Loop() {
				if alerts := len(detect(b.Context(), nil, time.Now())); alerts != nodes {
					b.Errorf("got %d alerts, want %d", alerts, nodes)
				}
			}
			b.ReportMetric((cpuTime(b)-before).Seconds()/float64(b.N), "cpu-s/op")
		})
	}
}

func cpuTime(b *testing.B) time.Duration {
	b.Helper()

	var usage syscall.Rusage
	check.NoError(b, syscall.Getrusage(syscall.RUSAGE_SELF, &usage))

	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}
