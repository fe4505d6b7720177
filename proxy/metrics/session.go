package metrics

import (
	"slices"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
)

// responseBounds are the bucket bounds of ResponseTimes. They span a wider range than DurationBuckets, because a cache responds in
// microseconds and a report query can take a minute.
var responseBounds = [...]time.Duration{
	100 * time.Microsecond, 250 * time.Microsecond, 500 * time.Microsecond,
	time.Millisecond, 2500 * time.Microsecond, 5 * time.Millisecond, 10 * time.Millisecond, 25 * time.Millisecond, 50 * time.Millisecond,
	100 * time.Millisecond, 250 * time.Millisecond, 500 * time.Millisecond,
	time.Second, 2500 * time.Millisecond, 5 * time.Second, 10 * time.Second, 30 * time.Second, time.Minute,
}

// ResponseTimes is a histogram of the time from a TCP client's write to the first byte of the response. It is on the data path, so unlike
// a Prometheus histogram, it uses only atomic additions and never retries. The zero value is empty.
type ResponseTimes struct {
	buckets [len(responseBounds) + 1]atomic.Uint64 // the last one is for overflow
	micros  atomic.Int64                           // the sum; in nanoseconds, a large pool could overflow it within months
	sketch  sketch                                 // for samples only
}

// Observe counts a response.
func (h *ResponseTimes) Observe(took time.Duration) {
	i := 0
	for i < len(responseBounds) && took > responseBounds[i] {
		i++
	}
	h.buckets[i].Add(1)
	h.sketch.observe(took)
	h.micros.Add(took.Round(time.Microsecond).Microseconds())
}

// ResponseBuckets returns the bucket bounds of ResponseTimes in seconds.
func ResponseBuckets() []float64 {
	out := make([]float64, len(responseBounds))
	for i, bound := range responseBounds {
		out[i] = bound.Seconds()
	}
	return out
}

// counts returns the count of each bucket, or nil if the histogram is empty.
func (h *ResponseTimes) counts() []uint64 {
	var out [len(responseBounds) + 1]uint64
	for i := range out {
		out[i] = h.buckets[i].Load()
	}
	if slices.Max(out[:]) == 0 {
		return nil
	}
	return slices.Clone(out[:])
}

// sessions collects the series that exist only for edges that have had a session, so that HTTP edges don't get empty histograms.
type sessions struct {
	m               *Metrics
	open, responses *prometheus.Desc
}

func newSessions(m *Metrics) sessions {
	labels := []string{"source", "destination", "direction"}
	return sessions{
		m:    m,
		open: prometheus.NewDesc("mesh_tcp_connections_open", "TCP sessions that are currently open.", labels, nil),
		responses: prometheus.NewDesc("mesh_tcp_response_time_seconds",
			"Time from a TCP client's last write to the first byte of the response.", labels, nil),
	}
}

// Describe implements prometheus.Collector.
func (s sessions) Describe(out chan<- *prometheus.Desc) {
	out <- s.open
	out <- s.responses
}

// Collect implements prometheus.Collector.
func (s sessions) Collect(out chan<- prometheus.Metric) {
	type totals struct {
		open, micros int64
		buckets      [len(responseBounds) + 1]uint64
	}
	all := map[[3]string]totals{} // edges with the same labels share their series
	for _, e := range s.m.Edges() {
		if valueOf(e.Sessions) == 0 {
			continue
		}
		t := all[e.labels]
		t.open += e.Open.Load()
		t.micros += e.ResponseTimes.micros.Load()
		for i, n := range e.ResponseTimes.counts() {
			t.buckets[i] += n
		}
		all[e.labels] = t
	}
	for labels, t := range all {
		cumulative, count := make(map[float64]uint64, len(responseBounds)), uint64(0)
		for i, n := range t.buckets {
			if count += n; i < len(responseBounds) {
				cumulative[responseBounds[i].Seconds()] = count
			}
		}
		// The labels are valid, because the edge's counters have the same ones.
		out <- prometheus.MustNewConstMetric(s.open, prometheus.GaugeValue, float64(t.open), labels[:]...)
		out <- prometheus.MustNewConstHistogram(s.responses, count, float64(t.micros)/1e6, cumulative, labels[:]...)
	}
}
