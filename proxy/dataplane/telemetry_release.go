package dataplane

import (
	"github.com/prometheus/client_golang/prometheus"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy/metrics"
)

// newMetricReleaser returns a releaser for all metrics that accumulate series by service.
func newMetricReleaser(p *Plane) *metrics.Releaser {
	t := &p.telemetry
	others := []*prometheus.MetricVec{t.callouts.AuthzDuration.MetricVec}

	for _, counters := range []*prometheus.CounterVec{
		t.traffic.Retries, t.traffic.NotRetried, t.traffic.Diverted, t.traffic.Mirrored, t.traffic.Injected, t.traffic.Copies,
		t.callouts.Authz, t.callouts.RateLimit, p.rateLimits.refused, p.ingress.refusals, p.filters.Failures(),
	} {
		others = append(others, counters.MetricVec)
	}

	return &metrics.Releaser{Metrics: t.metrics, Routes: t.routes.metrics, Others: others}
}

// plannedServices returns the services whose metrics the snapshot can still update.
func (s *snapshot) plannedServices() metrics.Planned {
	planned := metrics.Planned{Local: map[string]bool{}, Upstreams: map[metrics.Pair]bool{}}

	for id := range s.leaves {
		planned.Local[metrics.ServiceLabel(id)] = true
	}

	for i := range s.config.Inbounds {
		planned.Local[metrics.ServiceLabel(s.config.Inbounds[i].Service)] = true
	}

	addUpstream := func(source, destination spiffe.ID) {
		pair := metrics.Pair{Source: metrics.ServiceLabel(source), Destination: metrics.LabelIn(source.TrustDomain, destination)}
		planned.Local[pair.Source] = true
		planned.Upstreams[pair] = true
	}

	addCluster := func(source spiffe.ID, name string) {
		if cluster := s.clusterSpec(name); cluster != nil {
			addUpstream(source, cluster.Service)
		}
	}

	for _, route := range s.upstreams {
		addUpstream(route.source, route.cluster.Service)
	}

	for name, gateway := range s.ingress.gateways {
		planned.Local[name.String()] = true

		for _, cluster := range gateway.Clusters {
			addCluster(gateway.Source, cluster)
		}
	}

	for name, cluster := range s.clusters { // including the targets of routing rules, failovers and mirrors
		for key := range cluster.balancers {
			addCluster(key.source, name)
		}
	}

	return planned
}
