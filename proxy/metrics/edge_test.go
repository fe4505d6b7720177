package metrics_test

import (
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy/metrics"
)

func TestCallersOfOtherTrustDomainsStayApart(t *testing.T) {
	m := metrics.New(prometheus.NewRegistry(), func() float64 { return 0 })
	m.PlanApplied("ours.test", 1, time.Now(), nil)
	ours, theirs := spiffe.Service("ours.test", "default", "web"), spiffe.Service("theirs.test", "default", "web")
	if m.SourceLabel(ours) != "default/web" || m.SourceLabel(theirs) != "spiffe://theirs.test/ns/default/svc/web" {
		t.Errorf("%s and %s", m.SourceLabel(ours), m.SourceLabel(theirs))
	}
	if m.Edge(metrics.EdgeKey{Source: ours}).Denied == m.Edge(metrics.EdgeKey{Source: theirs}).Denied {
		t.Error("they share a series")
	}
}
