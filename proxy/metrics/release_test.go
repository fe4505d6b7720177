package metrics_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/metrics"
	"github.com/meshd/meshd/tests/testutil/check"
)

func newReleaser(registry *prometheus.Registry) *metrics.Releaser {
	m := metrics.New(registry, func() float64 { return 0 })
	m.PlanApplied("mesh.test", 1, time.Now(), nil)

	return &metrics.Releaser{Metrics: m, Routes: metrics.NewRoutes(registry)}
}

func callToAPI(direction flow.Direction, source string) metrics.EdgeKey {
	return metrics.EdgeKey{
		Direction:   direction,
		Source:      spiffe.Service("mesh.test", "default", source),
		Destination: catalog.Name{Namespace: "default", Name: "api"},
	}
}

func exportsWeb(registry *prometheus.Registry) bool {
	return strings.Contains(fmt.Sprint(check.Must(registry.Gather())), "default/web")
}

func TestRetention(t *testing.T) {
	const day = 24 * time.Hour

	local := metrics.Planned{Local: map[string]bool{"default/web": true, "default/api": true}}
	whole := metrics.Planned{Local: local.Local, Upstreams: map[metrics.Pair]bool{{Source: "default/web", Destination: "default/api"}: true}}

	for name, test := range map[string]struct {
		direction  flow.Direction
		plan       metrics.Planned
		after      time.Duration
		open, kept bool
	}{
		"unused upstream":  {direction: flow.Outbound, plan: whole, after: 30 * day, kept: true},
		"removed upstream": {direction: flow.Outbound, plan: local, after: 5 * time.Minute},
		"final scrape":     {direction: flow.Inbound, after: 4 * time.Minute, kept: true},
		"removed service":  {direction: flow.Inbound, after: 5 * time.Minute},
		"open session":     {direction: flow.Inbound, after: 30 * day, open: true, kept: true},
		"daily caller":     {direction: flow.Inbound, plan: local, after: day, kept: true},
		"former caller":    {direction: flow.Inbound, plan: local, after: 2 * day},
	} {
		t.Run(name, func(t *testing.T) {
			registry := prometheus.NewRegistry()
			r := newReleaser(registry)
			edge := r.Metrics.Edge(callToAPI(test.direction, "web"))
			r.Metrics.CountGRPC(edge, 0)
			r.Metrics.Ejections.WithLabelValues("default/web", "default/api", "main").Inc()
			r.Routes.Route(metrics.RouteKey{Source: "default/web", Destination: "default/api", Rule: "all"})

			if test.open {
				r.Metrics.OpenSession(edge)
			}

			now := time.Now()
			r.Release(now, whole)
			r.Release(now, test.plan)
			r.Release(now.Add(test.after), test.plan)

			if kept := exportsWeb(registry); kept != test.kept {
				t.Errorf("series kept: %t, want %t", kept, test.kept)
			}

			if r.Metrics.Use(edge) != r.Metrics.Edge(callToAPI(test.direction, "web")) {
				t.Error("a cached edge counts into deleted series")
			}
		})
	}
}

func TestRemovedServicesMakeRoomAtOnce(t *testing.T) {
	registry := prometheus.NewRegistry()
	r := newReleaser(registry)

	for i := range 2100 {
		r.Metrics.Edge(callToAPI(flow.Outbound, fmt.Sprint("preview-", i)))
	}

	if !r.Crowded() {
		t.Error("a full table isn't crowded")
	}

	r.Release(time.Now(), metrics.Planned{})
	r.Metrics.Edge(callToAPI(flow.Outbound, "web"))

	if !exportsWeb(registry) {
		t.Error("a new service has no series")
	}
}
