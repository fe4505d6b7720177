package meshproxy

import (
	"math"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	dto "github.com/prometheus/client_model/go"
)

// counting returns the counters of a process: requests by status, their durations, open connections, and its own use of the machine.
func counting(buckets []float64, open float64, requests map[string]float64) *counters {
	r := prometheus.NewRegistry()
	total := prometheus.NewCounterVec(prometheus.CounterOpts{Name: "mesh_requests_total", Help: "Requests."}, []string{"class"})
	seconds := prometheus.NewHistogram(prometheus.HistogramOpts{Name: "mesh_request_duration_seconds", Help: "Seconds.", Buckets: buckets})
	live := prometheus.NewGauge(prometheus.GaugeOpts{Name: "mesh_connections_open", Help: "Connections."})
	revision := prometheus.NewGauge(prometheus.GaugeOpts{Name: "mesh_plan_revision", Help: "Revision."})
	own := prometheus.NewCounter(prometheus.CounterOpts{Name: "process_ticks_total", Help: "Ticks."})
	r.MustRegister(total, seconds, live, revision, own)
	for class, n := range requests {
		total.WithLabelValues(class).Add(n)
		seconds.Observe(n)
	}
	live.Set(open)
	revision.Set(open)
	own.Add(open)
	return &counters{own: r}
}

// told returns what a scrape gets, or only the given families of it.
func told(t *testing.T, c *counters, families ...string) string {
	t.Helper()
	w := httptest.NewRecorder()
	promhttp.HandlerFor(c, promhttp.HandlerOpts{}).ServeHTTP(w, httptest.NewRequestWithContext(t.Context(), http.MethodGet, "/metrics", nil))
	if len(families) == 0 {
		return w.Body.String()
	}
	var out strings.Builder
	for line := range strings.Lines(w.Body.String()) {
		for _, f := range families {
			if strings.HasPrefix(strings.TrimPrefix(strings.TrimPrefix(line, "# HELP "), "# TYPE "), f) {
				out.WriteString(line)
			}
		}
	}
	return out.String()
}

func TestCountersGoOn(t *testing.T) {
	buckets := []float64{1, 10}
	first := counting(buckets, 7, map[string]float64{"2xx": 5, "4xx": 20})
	second := counting(buckets, 2, map[string]float64{"2xx": 1, "5xx": 3})
	third := counting([]float64{1, 2}, 1, map[string]float64{"2xx": 1})
	pass := func(from, to *counters) {
		t.Helper()
		data, err := from.encode()
		if err != nil {
			t.Fatal(err)
		}
		to.setProcess("previous", data)
	}
	pass(first, second)
	// New counters replace those before.
	pass(first, second)
	const families = `# HELP mesh_connections_open Connections.
# TYPE mesh_connections_open gauge
mesh_connections_open 9
# HELP mesh_plan_revision Revision.
# TYPE mesh_plan_revision gauge
mesh_plan_revision 2
# HELP mesh_request_duration_seconds Seconds.
# TYPE mesh_request_duration_seconds histogram
mesh_request_duration_seconds_bucket{le="1"} 1
mesh_request_duration_seconds_bucket{le="10"} 3
mesh_request_duration_seconds_bucket{le="+Inf"} 4
mesh_request_duration_seconds_sum 29
mesh_request_duration_seconds_count 4
# HELP mesh_requests_total Requests.
# TYPE mesh_requests_total counter
mesh_requests_total{class="2xx"} 6
mesh_requests_total{class="5xx"} 3
mesh_requests_total{class="4xx"} 20
# HELP process_ticks_total Ticks.
# TYPE process_ticks_total counter
process_ticks_total 2
`
	if diff := cmp.Diff(families, told(t, second)); diff != "" {
		t.Error(diff)
	}
	second.processExited("previous")
	if diff := cmp.Diff(strings.Replace(families, "open 9", "open 2", 1), told(t, second)); diff != "" {
		t.Errorf("the first process is gone:\n%s", diff)
	}
	// Another version may have other buckets, to which the old counts can't be added.
	pass(second, third)
	const other = `# HELP mesh_request_duration_seconds Seconds.
# TYPE mesh_request_duration_seconds histogram
mesh_request_duration_seconds_bucket{le="1"} 1
mesh_request_duration_seconds_bucket{le="2"} 1
mesh_request_duration_seconds_bucket{le="+Inf"} 1
mesh_request_duration_seconds_sum 1
mesh_request_duration_seconds_count 1
# HELP mesh_requests_total Requests.
# TYPE mesh_requests_total counter
mesh_requests_total{class="2xx"} 7
mesh_requests_total{class="5xx"} 3
mesh_requests_total{class="4xx"} 20
`
	if diff := cmp.Diff(other, told(t, third, "mesh_request_duration_seconds", "mesh_requests_total")); diff != "" {
		t.Error(diff)
	}
}

// FuzzCounters: damaged counters of another process do no harm.
func FuzzCounters(f *testing.F) {
	data, err := counting([]float64{1}, 1, map[string]float64{"2xx": 1}).encode()
	if err != nil {
		f.Fatal(err)
	}
	f.Add(data)
	f.Add([]byte{5, 1})
	f.Fuzz(func(t *testing.T, data []byte) {
		c := counting([]float64{1}, 1, map[string]float64{"2xx": 1})
		c.setProcess("previous", data)
		families, err := c.Gather()
		if err == nil {
			_, err = c.encode()
		}
		if len(families) == 0 {
			t.Errorf("not even its own counters are told: %v", err)
		}
	})
}

// TestExemplarsResetNoHistogram: that of a very slow request adds a bucket, in either process.
func TestExemplarsResetNoHistogram(t *testing.T) {
	histogram := func(traced bool) *dto.Histogram {
		h := &dto.Histogram{SampleCount: new(uint64(2)), Bucket: []*dto.Bucket{{UpperBound: new(1.0), CumulativeCount: new(uint64(1))}}}
		if traced {
			h.Bucket = append(h.Bucket, &dto.Bucket{UpperBound: new(math.Inf(1)), CumulativeCount: h.SampleCount})
		}
		return h
	}
	for traced, last := range map[bool]uint64{false: 2, true: 4} {
		h := histogram(traced)
		if addHistogram(h, histogram(!traced)); h.GetSampleCount() != 4 || h.Bucket[len(h.Bucket)-1].GetCumulativeCount() != last {
			t.Errorf("%v", h)
		}
	}
}
