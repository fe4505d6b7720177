package alert_test

import (
	"context"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/server/alert"
	"github.com/meshd/meshd/server/client"
)

func TestMonitorDropsNoAlert(t *testing.T) {
	all := make([]client.Alert, 3000)
	for i := range all {
		all[i] = client.Alert{ID: strconv.Itoa(i), Code: "service_empty"}
	}
	if got := alert.NewMonitor(alert.Facts(func(context.Context, time.Time) []client.Alert { return all }), 0, nil).Alerts(t.Context()); len(got) != len(all) {
		t.Errorf("%d of %d alerts are left", len(got), len(all))
	}
}

func TestRecentAlertsReuseAScan(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		scans := 0
		monitor := alert.NewMonitor(alert.Facts(func(context.Context, time.Time) []client.Alert {
			scans++
			return []client.Alert{{ID: "empty", Code: "service_empty"}}
		}), 0, nil)

		for _, step := range []struct {
			after time.Duration
			scans int
		}{{0, 1}, {14 * time.Second, 1}, {2 * time.Second, 2}} {
			<-time.After(step.after)

			if got := monitor.RecentAlerts(t.Context()); len(got) != 1 || scans != step.scans {
				t.Errorf("after %s more: got %v from %d scans, want %d scans", step.after, got, scans, step.scans)
			}
		}
	})
}
