//go:build unix

package alert_test

import (
	"fmt"
	"syscall"
	"testing"
	"time"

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

func cpuTime(b *testing.B) time.Duration {
	b.Helper()

	var usage syscall.Rusage
	check.NoError(b, syscall.Getrusage(syscall.RUSAGE_SELF, &usage))

	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}
