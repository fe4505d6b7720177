package metrics

import (
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"
)

// failureShown is how long the exemplar of a failure is not replaced by that of a success: the default interval of Prometheus.
const failureShown = time.Minute

// ObserveTraced is Duration.Observe for a request that has a span. It becomes the exemplar of its bucket.
func (e *Edge) ObserveTraced(seconds float64, traceID, spanID string, failed bool) {
	bucket, _ := slices.BinarySearch(DurationBuckets(), seconds)
	e.exemplars.Lock()
	defer e.exemplars.Unlock()
	if failed {
		if e.failedAt == nil {
			e.failedAt = map[int]time.Time{}
		}
		e.failedAt[bucket] = time.Now()
	}
	if with, ok := e.Duration.(prometheus.ExemplarObserver); ok && (failed || time.Since(e.failedAt[bucket]) > failureShown) {
		with.ObserveWithExemplar(seconds, prometheus.Labels{"trace_id": traceID, "span_id": spanID})
	} else {
		e.Duration.Observe(seconds)
	}
}
