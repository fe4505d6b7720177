package availability_test

import (
	"encoding/json"
	"testing"

	"github.com/meshd/meshd/internal/availability"
	"github.com/meshd/meshd/server/client"
)

func TestOf(t *testing.T) {
	for _, row := range []struct {
		status   string
		state    availability.State
		reason   string
		routable bool
	}{
		{`{"health":"passing"}`, availability.Serving, "", true},
		{`{"health":"warning","quarantined":true}`, availability.Serving, "", true},
		{`{"health":"passing","stale":true}`, availability.Fallback, "the node is unreachable", true},
		{`{"health":"critical","stale":true}`, availability.Unreachable, "the node is unreachable", false},
		{`{"health":"passing","stale":true,"drain":true}`, availability.Draining, "it is draining", false},
		{`{"health":"passing","down":"no proxy"}`, availability.Down, "no proxy", false},
		{`{"health":"critical","down":"no proxy"}`, availability.Down, "no proxy", false},
		{`{"health":"unknown"}`, availability.Unhealthy, "it is unknown", false},
		{
			`{"health":"critical","checks":[{"name":"a","health":"warning"},{"name":"b","health":"critical","output":"500"}]}`,
			availability.Unhealthy, "health check b reports: 500", false,
		},
	} {
		var status client.InstanceStatus
		if err := json.Unmarshal([]byte(row.status), &status); err != nil {
			t.Fatal(err)
		}

		state, reason := availability.Of(status)
		if state != row.state || reason != row.reason || state.Routable() != row.routable {
			t.Errorf("got state %d, reason %q and routable %t, want %+v", state, reason, state.Routable(), row)
		}
	}
}
