package alert

import (
	"time"

	"github.com/meshd/meshd/proxy/flow"
)

// leastConcurrentWaits exceeds what two replicas or consumers can cause by waiting for their next message.
const leastConcurrentWaits = 2.5

// congested reports whether a TCP service's slow responses can't be blocking reads. s must cover all of its callers for a period.
//
// A blocking read ends either with a write, which is itself fast, or at its timeout, which is a round number.
func congested(s *sample, period, limit time.Duration) bool {
	responses, slow := s.Latency.Count(), s.slowerThan(limit)
	if s.received == 0 || ratio(slow, responses) < 0.9 {
		return false
	}

	// Consumers keep their connections open.
	if 2*s.Calls() >= responses {
		return true
	}

	concurrentWaits := s.mean().Seconds() * float64(responses) / period.Seconds()

	return concurrentWaits >= leastConcurrentWaits && ratio(atRoundTimeouts(s.Latency), slow) < 0.8
}

// atRoundTimeouts counts the responses that took just as long as a common timeout.
func atRoundTimeouts(latency flow.Sketch) (count uint64) {
	const lateness = 100 * time.Millisecond // Redis checks timeouts ten times a second

	for _, seconds := range []float64{0.5, 1, 2, 3, 5, 10, 15, 20, 30, 60} {
		timeout := time.Duration(seconds * float64(time.Second))
		count += countFrom(latency, flow.Bin(timeout)) - countFrom(latency, flow.Bin(timeout+lateness)+1)
	}

	return count
}
