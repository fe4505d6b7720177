package server

import (
	"testing"
	"time"

	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/capacity"
	"github.com/meshd/meshd/server/internal/enroll"
)

func TestStartupTimeFollowsAShortHoldTime(t *testing.T) {
	for hold, want := range map[time.Duration]time.Duration{
		0:                0,
		2 * time.Second:  8 * time.Second,
		30 * time.Second: 5 * time.Minute,
		time.Hour:        5 * time.Minute,
	} {
		if got := startupTime(hold); got != want {
			t.Errorf("startupTime(%s) = %s, want %s", hold, got, want)
		}
	}
}

func TestSummariesOmitChangingFigures(t *testing.T) {
	for name, describe := range map[string]func(size int) client.Alert{
		"no leader":     func(n int) client.Alert { return isolationAlerts("s1", time.Duration(n)*time.Second)[0] },
		"rejected join": func(n int) client.Alert { return refusedJoinAlert(make([]enroll.Refusal, n)) },
		"capacity":      func(n int) client.Alert { return capacity.Alerts(capacity.Usage{Used: n, Limit: 10})[0] },
	} {
		if before, after := describe(8), describe(9); before.Summary != after.Summary || before.Cause == after.Cause {
			t.Errorf("%s: only the cause should differ:\n%+v\n%+v", name, before, after)
		}
	}
}
