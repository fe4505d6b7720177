package flow_test

import (
	"testing"
	"time"

	"github.com/meshd/meshd/proxy/flow"
)

func TestAssess(t *testing.T) {
	type counts = flow.Counts

	oneResponse := flow.TCPCounts{Received: 9}
	oneResponse.ResponseTimes.Observe(time.Millisecond, 1)

	for name, row := range map[string]struct {
		counts  counts
		tcp     flow.TCPCounts
		waiting flow.Waiting
		want    flow.Assessment
	}{
		"idle":               {want: flow.NoEvidence},
		"rare errors":        {counts: counts{Requests: 1000, Errors: 1}, want: flow.Good},
		"errors":             {counts: counts{Requests: 100, Errors: 1}, want: flow.Bad},
		"denied":             {counts: counts{Requests: 2, Denied: 2}, want: flow.Bad},
		"abandoned":          {counts: counts{Requests: 2, Abandoned: 2}, want: flow.Bad},
		"only 4xx":           {counts: counts{Requests: 2, ClientErrors: 2}, want: flow.NoEvidence},
		"mostly 4xx":         {counts: counts{Requests: 9, ClientErrors: 5}, want: flow.NoEvidence},
		"long polls":         {counts: counts{Requests: 2}, waiting: flow.Waiting{Count: 9}, want: flow.Good},
		"two stuck":          {counts: counts{Requests: 2}, waiting: flow.Waiting{Count: 2, Overdue: 2, Stuck: 2}, want: flow.NoEvidence},
		"three stuck":        {counts: counts{Requests: 2}, waiting: flow.Waiting{Count: 3, Overdue: 3, Stuck: 3}, want: flow.Bad},
		"TCP responds":       {counts: counts{Sessions: 1}, tcp: oneResponse, want: flow.Good},
		"TCP responded once": {counts: counts{Sessions: 9}, tcp: oneResponse, want: flow.NoEvidence},
		"TCP hangs":          {counts: counts{Sessions: 1}, tcp: flow.TCPCounts{Open: 1, Sent: 9}, want: flow.NoEvidence},
		"TCP refused":        {counts: counts{Sessions: 1, Errors: 1}, want: flow.Bad},
	} {
		total := flow.Total([]flow.Flow{{Counts: row.counts}, {TCPCounts: row.tcp, Responses: row.tcp.ResponseTimes.Count(), Waiting: row.waiting}})
		if total.Verdict != row.want {
			t.Errorf("%s: got %s (%s), want %s", name, total.Verdict, total.Evidence, row.want)
		}
	}
}
