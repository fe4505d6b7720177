package dataplane

import (
	"cmp"
	"context"
	"log/slog"
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/causes"
	"github.com/meshd/meshd/proxy/balance"
	"github.com/meshd/meshd/proxy/flow"
	peerrelay "github.com/meshd/meshd/proxy/meshgateway"
)

const (
	// maxEjected bounds the ejected endpoints in reports, and those that get series of their own. Further ones are counted in a series
	// "other".
	maxEjected = 100
	// unprobedFor is how long a response-based ejection is still reported after its backoff. Without traffic, the ejection never ends.
	unprobedFor = time.Minute
)

// ejected returns the endpoints that are out of use, sorted, so that the same ones are left out each time.
func (s *snapshot) ejected() (out []*endpoint) {
	for e := range s.allEndpoints() {
		if e.state.Ejected() {
			out = append(out, e)
		}
	}
	slices.SortFunc(out, func(a, b *endpoint) int {
		return cmp.Or(flow.Service(a.key.service).Compare(flow.Service(b.key.service)), cmp.Compare(a.key.Node, b.key.Node),
			cmp.Compare(a.key.Instance, b.key.Instance), cmp.Compare(a.key.Cluster, b.key.Cluster))
	})
	return out
}

func (e *endpoint) describe() flow.Endpoint {
	reason, cause := e.state.Cause()
	ejected := flow.Endpoint{
		Service: flow.Service(e.key.service), Node: e.key.Node, Instance: e.key.Instance, Address: e.key.address,
		Reason: string(reason), Cause: cut(causeOf(cause), flow.MaxCause),
	}
	if reason == balance.ConnectFailed {
		ejected.Failure = causes.OfConnection(cause)
	}

	return ejected
}

// outages reports the peers that this host's mesh gateway has no link to.
func outages(gateway *peerrelay.Gateway) (all []flow.Endpoint) {
	for _, o := range gateway.Outages() {
		all = append(all, flow.Endpoint{Service: flow.Service(o.Gateway), Node: catalog.WithPeer(o.Peer, ""), Cause: cut(o.Cause, flow.MaxCause)})
	}
	return all
}

// ejections answers flow.Unreachable. Several services of this host may call one instance; it is listed once.
func (s *snapshot) ejections(gateway *peerrelay.Gateway, now time.Time) (a flow.Answer) {
	a.Unreachable = outages(gateway)
	for _, e := range s.ejected() {
		one, list, at := e.describe(), &a.Unreachable, now
		if one.Reason != string(balance.ConnectFailed) {
			list, at = &a.Failing, now.Add(-unprobedFor)
		}
		if e.state.Out(at) && len(*list) < maxEjected && !slices.ContainsFunc(*list, func(o flow.Endpoint) bool {
			return o.Service == one.Service && o.Node == one.Node && o.Instance == one.Instance
		}) {
			*list = append(*list, one)
		}
	}
	return a
}

// addEjected adds the ejected endpoints to the edges of a sample.
func (t *telemetry) addEjected(sample *flow.Sample, filter *flow.Filter) {
	all := slices.DeleteFunc(t.plan.current().ejected(), func(e *endpoint) bool { return !filter.Between(e.key.source, e.key.service) })
	for _, e := range all[:min(len(all), maxEjected)] {
		i := slices.IndexFunc(sample.Edges, func(edge flow.Edge) bool {
			return edge.Direction == flow.Outbound && edge.Source == e.key.source && edge.Destination == e.key.service
		})
		if i < 0 {
			i = len(sample.Edges)
			sample.Edges = append(sample.Edges, flow.Edge{Direction: flow.Outbound, Source: e.key.source, Destination: e.key.service})
		}
		sample.Edges[i].Ejected = append(sample.Edges[i].Ejected, e.describe())
	}
}

// ejectedCollector exports a series for each endpoint that is currently ejected.
type ejectedCollector struct {
	desc    *prometheus.Desc
	current func() *snapshot
}

func newEjectedCollector(current func() *snapshot) *ejectedCollector {
	return &ejectedCollector{current: current, desc: prometheus.NewDesc("mesh_endpoint_ejected", "Set to 1 for each endpoint that is currently ejected.",
		[]string{"source", "destination", "port", "node", "instance", "reason"}, nil)}
}

// Describe implements prometheus.Collector.
func (c *ejectedCollector) Describe(out chan<- *prometheus.Desc) { out <- c.desc }

// Collect implements prometheus.Collector.
func (c *ejectedCollector) Collect(out chan<- prometheus.Metric) {
	seen, more := map[[5]string]bool{}, 0
	for _, e := range c.current().ejected() {
		reason, _ := e.state.Cause()
		labels := append(e.labels(), e.key.Node, e.key.Instance, string(reason))
		switch name := [5]string(labels); {
		case seen[name]: // the same instance in another cluster of the plan
		case len(seen) == maxEjected:
			more++
		default:
			seen[name] = true
			out <- prometheus.MustNewConstMetric(c.desc, prometheus.GaugeValue, 1, labels...)
		}
	}
	if more > 0 {
		out <- prometheus.MustNewConstMetric(c.desc, prometheus.GaugeValue, float64(more), slices.Repeat([]string{"other"}, 6)...)
	}
}

// endpointChanged logs an endpoint's ejection or recovery, if any, and counts ejections.
func (t *telemetry) endpointChanged(ctx context.Context, e *endpoint, change balance.Change) {
	if change == (balance.Change{}) {
		return
	}
	log := t.log.With(upstreamAttr(e.key.Cluster), slog.String("node", e.key.Node), slog.String("instance", e.key.Instance))
	if change.Returned {
		log.LogAttrs(ctx, slog.LevelInfo, "endpoint returned to service")
		return
	}
	reason, cause := e.state.Cause()
	t.flows.countEjection(e, string(reason))
	t.metrics.Ejections.WithLabelValues(e.labels()...).Inc()
	log.LogAttrs(ctx, slog.LevelWarn, "endpoint ejected", slog.Duration("backoff", change.Backoff), slog.String("reason", string(reason)),
		slog.String("error", causeOf(cause)))
	var all []*endpoint
	for other := range t.plan.current().allEndpoints() {
		if other.key.Cluster == e.key.Cluster && other.key.source == e.key.source && !other.key.lastResort {
			all = append(all, other)
		}
	}
	if allEjected(all) {
		t.log.LogAttrs(ctx, slog.LevelWarn, "all endpoints are ejected; sending traffic to them anyway",
			upstreamAttr(e.key.Cluster), slog.Int("endpoints", len(all)))
	}
}
