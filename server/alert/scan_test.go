package alert_test

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/proxy/flow/tally"
	"github.com/meshd/meshd/server/alert"
)

// TestScanOfAFleet checks the whole path from encoded responses to alerts.
func TestScanOfAFleet(t *testing.T) {
	const want = `
errors/default/service-4 (root): service service-4: calls fail: 30% of its calls fail; instance service-4 on vm-11 failed 558 of 1860 attempts
slow/default/service-12 (root): service service-12: instance service-12 on vm-12 is slow: its median latency is 1.007s, compared with 7.2ms for the others
latency/default/service-12 (slow/default/service-12): service service-12 is slow: its median latency is 1.012s, up from 6.3ms; the time is spent in the service, or in something that it calls outside the mesh
errors/default/service-1 (root): service service-1: calls fail: 20% of the calls to one endpoint fail; 1416 of 7080 recent calls were affected, up from 0.0%
latency/default/service-8 (root): service service-8 is slow: its median latency is 1.004s, up from 6.1ms; the time is spent in the service, or in something that it calls outside the mesh
`

	for _, servers := range []int{1, 2, 3} {
		synctest.Test(t, func(t *testing.T) {
			start := time.Now()
			f := &fleet{hosts: 15, perHost: 3}
			f.disturb = func(k *tally.Key, end time.Time) (float64, time.Duration) {
				switch name := k.Destination.Name; {
				case name == "service-1" && k.Path == "/cart" && end.After(start.Add(-2*time.Minute)):
					return 0.2, 0
				case end.Before(start.Add(-15 * time.Second)):
				case name == "service-4" && (k.Node == "" || k.Node == "vm-11"):
					return 0.3, 0
				case name == "service-8", name == "service-12" && (k.Node == "" || k.Node == "vm-12"):
					return 0, time.Second
				}

				return 0, 0
			}
			f.start(t, servers)

			monitor := alert.NewMonitor(f.detector(), 0, nil)
			monitor.Alerts(t.Context())
			time.Sleep(5 * time.Second)

			got := describe(monitor.Alerts(t.Context()))
			if diff := cmp.Diff(strings.TrimPrefix(want, "\n"), got); diff != "" {
				t.Errorf("%d servers: got\n%s(-want +got):\n%s", servers, got, diff)
			}
		})
	}
}
