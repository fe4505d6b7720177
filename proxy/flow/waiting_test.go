package flow_test

import (
	"testing"
	"time"

	"github.com/meshd/meshd/proxy/flow"
)

func TestWaitingRequest(t *testing.T) {
	for name, row := range map[string]struct {
		waited, silence time.Duration
		fast            bool
		overdue, stuck  uint64
	}{
		"deadlock":        {time.Minute, time.Minute, true, 1, 1},
		"too early":       {59 * time.Second, time.Hour, true, 1, 0},
		"others complete": {time.Hour, time.Second, true, 0, 0},
		"never fast":      {time.Hour, time.Hour, false, 0, 0},
	} {
		got := flow.WaitingRequest(row.waited, row.silence, row.fast)
		if got.Oldest() != row.waited || got.Overdue != row.overdue || got.Stuck != row.stuck {
			t.Errorf("%s: got %+v", name, got)
		}
	}
}

func TestMergeWaiting(t *testing.T) {
	plain, stuck := flow.Waiting{Count: 3}, flow.Waiting{Count: 3, Overdue: 3, Stuck: 3}

	for name, row := range map[string]struct {
		callers, destination, want flow.Waiting
		known                      uint64
	}{
		"both agree":                  {callers: stuck, destination: stuck, known: 3, want: stuck},
		"other callers get responses": {callers: stuck, destination: plain, known: 3, want: plain},
		"new instance":                {callers: stuck, destination: plain, want: stuck},
		"new caller":                  {callers: plain, destination: stuck, known: 3, want: stuck},
		"old destination":             {callers: plain, want: plain},
		"old caller":                  {destination: plain, want: plain},
	} {
		got := flow.MergeWaiting([]flow.WaitingGroup{
			{Direction: flow.Outbound, Waiting: row.callers},
			{Direction: flow.Inbound, Waiting: row.destination, Known: row.known},
		})
		if len(got) != 1 || got[0].Waiting != row.want {
			t.Errorf("%s: got %+v", name, got)
		}
	}
}
