package dataplane

import (
	"context"
	"log/slog"
	"time"

	"github.com/prometheus/client_golang/prometheus"
)

// warnInterval is the minimum interval between warnings about a nearly exhausted limit.
const warnInterval = time.Hour

// warnOfLimits logs the limits that have reached 80% since the last call.
func (t *telemetry) warnOfLimits(ctx context.Context, now time.Time) {
	for name, cluster := range t.plan.current().clusters {
		b := cluster.breaker.load
		b.nearLimit.Range(func(limit, value any) bool {
			if logged, ok := value.(time.Time); !ok {
				b.nearLimit.Store(limit, now)
				t.log.LogAttrs(ctx, slog.LevelWarn, "upstream is at 80% of a circuit breaker limit; calls over the limit will be rejected",
					upstreamAttr(name), slog.Any("limit", limit))
			} else if now.Sub(logged) > warnInterval {
				b.nearLimit.Delete(limit)
			}
			return true
		})
	}
}

// limitCollector exports the circuit breaker limits and their usage, for every cluster that has endpoints.
type limitCollector struct {
	used, limit *prometheus.Desc
	current     func() *snapshot
}

func newLimitCollector(current func() *snapshot) *limitCollector {
	labels := []string{"source", "destination", "port", "limit"}
	return &limitCollector{
		current: current,
		used:    prometheus.NewDesc("mesh_upstream_limit_used", "Current usage of an upstream's circuit breaker limit.", labels, nil),
		limit:   prometheus.NewDesc("mesh_upstream_limit", "Configured value of an upstream's circuit breaker limit.", labels, nil),
	}
}

// Describe implements prometheus.Collector.
func (c *limitCollector) Describe(out chan<- *prometheus.Desc) {
	out <- c.used
	out <- c.limit
}

// Collect implements prometheus.Collector.
func (c *limitCollector) Collect(out chan<- prometheus.Metric) {
	s, busiest := c.current(), map[[3]string]*endpoint{}
	for e := range s.allEndpoints() {
		if labels := [3]string(e.labels()); busiest[labels] == nil || e.state.Outstanding() > busiest[labels].state.Outstanding() {
			busiest[labels] = e
		}
	}
	for labels, e := range busiest {
		b := s.breaker(e.key.Generation, e.key.Cluster)
		emit := func(name string, used int64, limit int) {
			out <- prometheus.MustNewConstMetric(c.used, prometheus.GaugeValue, float64(used), labels[0], labels[1], labels[2], name)
			out <- prometheus.MustNewConstMetric(c.limit, prometheus.GaugeValue, float64(limit), labels[0], labels[1], labels[2], name)
		}
		requests, connections := b.requests.Load(), b.sessions.Load()
		if b.unshared.Load() {
			connections = max(connections, requests)
		}
		retries, budget := b.budget.Use(time.Now(), b.allowance)
		emit(capConnections, connections, b.limits.Connections)
		emit(capPending, b.pending.Load(), b.limits.Pending)
		emit(capRequests, requests, b.limits.Requests)
		emit(capPerInstance, min(requests, e.state.Outstanding()), b.perInstance)
		emit(capRetries, int64(retries), budget)
	}
}
