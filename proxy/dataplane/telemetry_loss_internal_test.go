package dataplane

import (
	"log/slog"
	"slices"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestLostDataIsCountedAndReported(t *testing.T) {
	t.Parallel()

	var reported []proxy.Loss

	telemetry := newTelemetry(Config{
		Log: slog.New(slog.DiscardHandler), Registerer: prometheus.NewRegistry(),
		Lost: func(loss proxy.Loss) { reported = append(reported, loss) },
	}, &activePlan{})
	telemetry.plan.snapshot.Store(&snapshot{})
	telemetry.metrics.PlanApplied("t.mesh", 1, time.Now(), nil)

	c := &connection{source: spiffe.Service("t.mesh", "default", "job")}
	c.target = spiffe.Service("t.mesh", "default", "collector")
	telemetry.dataLost(c, ReasonConnect)

	want := []proxy.Loss{{Source: c.source, Destination: c.target, Reason: "connect-failed", Count: 1}}
	if !slices.Equal(reported, want) {
		t.Errorf("got %v, want %v", reported, want)
	}

	var sample dto.Metric
	check.NoError(t, telemetry.metrics.Lost.WithLabelValues("default/job", "default/collector", "connect-failed").Write(&sample))

	if got := sample.GetCounter().GetValue(); got != 1 {
		t.Errorf("counted %v lost sessions, want 1", got)
	}
}
