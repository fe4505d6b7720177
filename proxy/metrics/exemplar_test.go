package metrics_test

import (
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/meshd/meshd/proxy/metrics"
	"github.com/meshd/meshd/proxy/tracing"
)

func TestExemplarsPreferFailures(t *testing.T) {
	registry := prometheus.NewRegistry()
	edge := metrics.New(registry, func() float64 { return 0 }).Edge(metrics.EdgeKey{})
	for _, step := range []struct {
		second, want int64
		failed       bool
	}{{1, 1, false}, {2, 2, false}, {3, 3, true}, {4, 3, false}, {5, 5, true}, {66, 66, false}} {
		edge.Show(&tracing.Span{Call: tracing.Call{Failed: step.failed}, Trace: tracing.TraceID{1}, Start: step.second * 1e9, Duration: 2 * time.Millisecond})
		families, err := registry.Gather()
		var got int64
		for _, f := range families {
			if f.GetName() == "mesh_request_duration_seconds" {
				got = f.GetMetric()[0].GetHistogram().GetBucket()[1].GetExemplar().GetTimestamp().GetSeconds()
			}
		}
		if err != nil || got != step.want {
			t.Errorf("at %d s, that of %d s is shown, want %d; %v", step.second, got, step.want, err)
		}
	}
}
