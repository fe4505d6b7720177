package alert

import (
	"testing"
	"time"

	"github.com/meshd/meshd/proxy/flow"
)

func TestCongestionIsNotABlockingRead(t *testing.T) {
	t.Parallel()

	type responses = map[int]uint64 // by milliseconds

	for name, row := range map[string]struct {
		responses responses
		sessions  uint64
		want      bool
	}{
		"a slow database behind a pool": {responses: responses{300: 50, 800: 50, 1000: 20, 1500: 20}, want: true},
		"a connection for each call":    {responses: responses{1000: 15}, sessions: 15, want: true},
		"idle Celery workers":           {responses: responses{1050: 120, 1: 8}},
		"idle Kafka consumers":          {responses: responses{502: 300}},
		"a queue with a producer":       {responses: responses{800: 100, 1: 100}},
		"two streaming replicas":        {responses: responses{300: 50, 750: 20}},
	} {
		traffic := sample{Counts: flow.Counts{Sessions: row.sessions}, received: 1}
		for took, count := range row.responses {
			traffic.Latency.Observe(time.Duration(took)*time.Millisecond, count)
		}

		if got := congested(&traffic, 15*time.Second, 100*time.Millisecond); got != row.want {
			t.Errorf("%s: got %t", name, got)
		}
	}
}
