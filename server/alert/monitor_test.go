package alert_test

import (
	"context"
	"strconv"
	"testing"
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
