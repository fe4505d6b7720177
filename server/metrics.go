package server

import (
	"cmp"
	"fmt"
	"net/http"
	"strconv"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/server/peering"
	"github.com/meshd/meshd/server/rpc"
	"github.com/meshd/meshd/server/state"
)

// metricsHandler returns the handler for GET /v1/metrics. The API has already authorized the caller.
func (m *member) metricsHandler(own memberCollector, requests *requestMetrics) (http.Handler, error) {
	registry := prometheus.NewRegistry()
	all := []prometheus.Collector{
		own, requests.count, requests.seconds, collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}),
		peering.Collector(m.state),
	}
	if m.cluster != nil {
		all = append(all, m.cluster)
	}
	if m.config.LogMetrics != nil {
		all = append(all, m.config.LogMetrics)
	}
	for _, c := range all {
		if err := registry.Register(c); err != nil {
			return nil, fmt.Errorf("register metrics: %w", err)
		}
	}
	return promhttp.HandlerFor(registry, promhttp.HandlerOpts{MaxRequestsInFlight: 4}), nil
}

// requestMetrics counts API responses.
type requestMetrics struct {
	count   *prometheus.CounterVec
	seconds *prometheus.HistogramVec
}

func newRequestMetrics() *requestMetrics {
	return &requestMetrics{
		count: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "mesh_server_requests_total", Help: "Completed API requests, by route and status code.",
		}, []string{"method", "route", "code"}),
		seconds: prometheus.NewHistogramVec(prometheus.HistogramOpts{
			Name: "mesh_server_request_duration_seconds", Help: "Duration of API requests, including blocking requests and watches.",
			Buckets: []float64{0.005, 0.025, 0.1, 0.5, 2.5, 10},
		}, []string{"method", "route"}),
	}
}

func (r *requestMetrics) observe(method, pattern string, status int, took time.Duration) {
	r.count.WithLabelValues(method, pattern, strconv.Itoa(status)).Inc()
	r.seconds.WithLabelValues(method, pattern).Observe(took.Seconds())
}

// memberCollector collects a server's metrics at scrape time. It is an unchecked Prometheus collector: it describes no metrics.
type memberCollector struct {
	*member
	agents  *rpc.Server
	watches func() int
}

// Describe implements prometheus.Collector.
func (memberCollector) Describe(chan<- *prometheus.Desc) {}

// Collect implements prometheus.Collector.
func (c memberCollector) Collect(out chan<- prometheus.Metric) {
	gauge := func(name, help string, value float64, labels prometheus.Labels) {
		out <- prometheus.MustNewConstMetric(prometheus.NewDesc("mesh_server_"+name, help, nil, labels), prometheus.GaugeValue, value)
	}
	counter := func(name, help string, value float64) {
		out <- prometheus.MustNewConstMetric(prometheus.NewDesc("mesh_server_"+name, help, nil, nil), prometheus.CounterValue, value)
	}
	gauge("info", "Server name and version. Always 1.", 1, prometheus.Labels{"server": c.name, "version": cmp.Or(c.config.Version, "devel")})

	where, _ := c.engine.Current()
	gauge("store_contact_seconds", "Time by which contact with the state store is overdue. Near 0 while the store is responding.", c.contact().Seconds(), prometheus.Labels{"store": where})

	s := c.state.Snapshot()
	gauge("state_revision", "Latest state revision.", float64(s.Position().Revision), nil)
	for kind, n := range map[string]int{
		"namespace": state.Namespaces.Len(s), "node": state.Nodes.Len(s), "service": state.Services.Len(s),
		"instance": state.Instances.Len(s), "intention": state.Intentions.Len(s),
	} {
		gauge("resources", "Number of resources, by kind.", float64(n), prometheus.Labels{"kind": kind})
	}
	unreadable := 0
	for range s.Problems() {
		unreadable++
	}
	gauge("state_unreadable", "Stored records that this version can't read.", float64(unreadable), nil)
	connected, lost := 0, 0
	for _, lease := range state.Leases.All(s) {
		if lease.Err == nil && lease.Value.Lost {
			lost++
		} else if lease.Err == nil {
			connected++
		}
	}
	gauge("nodes_connected", "Nodes whose agent holds a valid lease.", float64(connected), nil)
	gauge("nodes_lost", "Nodes whose lease has expired. Their instances are used only as a last resort.", float64(lost), nil)
	gauge("nodes_held", "Nodes quarantined because more than half of all nodes stopped responding. They are not marked unreachable unless they are released.", float64(len(c.agents.HeldNodes())), nil)
	proxies, refusing := c.agents.Proxies(), 0
	for _, p := range proxies {
		if p.Refused != "" {
			refusing++
		}
	}
	gauge("proxies", "Proxies that have reported to this server.", float64(len(proxies)), nil)
	gauge("proxies_refusing", "Proxies that rejected their latest configuration.", float64(refusing), nil)
	gauge("watches", "Number of open API watches.", float64(c.watches()), nil)

	snapshots := c.keeper.Stats()
	if !snapshots.Last.IsZero() {
		gauge("snapshot_last_timestamp_seconds", "Time of the latest snapshot in this server's snapshot directory, in Unix seconds.", float64(snapshots.Last.Unix()), nil)
		gauge("snapshot_last_bytes", "Size of the latest snapshot.", float64(snapshots.Size), nil)
	}
	gauge("snapshot_interval_seconds", "Interval between scheduled snapshots, or 0 if they are disabled.", c.live.now().Snapshots.schedule().Interval.Seconds(), nil)
	gauge("snapshots_kept", "Number of snapshots in this server's snapshot directory.", float64(snapshots.Kept), nil)
	counter("snapshots_taken_total", "Scheduled snapshots taken by this server.", float64(snapshots.Taken))
	counter("snapshot_failures_total", "Failed snapshot attempts.", float64(snapshots.Failed))

	account := c.audit.Stats()
	broken := 0.0
	if account.Broken != nil {
		broken = 1
	}
	gauge("audit_sequence", "Sequence number of the latest record in this server's audit log.", float64(account.Seq), nil)
	gauge("audit_waiting", "Audit records not yet written to disk.", float64(account.Waiting), nil)
	gauge("audit_broken", "1 if the audit log cannot be written. Changes are rejected until it recovers.", broken, nil)
	counter("audit_suppressed_total", "Records omitted from the audit log, such as denials over its rate limit.", float64(account.Suppressed))

	c.collectStreams(out, gauge)
	collectGatewayCertificates(s, gauge)

	if leaf := c.own.Load().Current(); leaf != nil {
		gauge("certificate_expiry_timestamp_seconds", "Expiration time of this server's certificate, in Unix seconds.", float64(leaf.NotAfter().Unix()), nil)
		gauge("certificate_lifetime_seconds", "Total validity period of this server's certificate.", leaf.NotAfter().Sub(leaf.NotBefore()).Seconds(), nil)
	}
	if end := lastRoot(c.authority.Bundle(), c.config.TrustDomain); end > 0 {
		gauge("root_expiry_timestamp_seconds", "Expiration time of the newest root certificate, in Unix seconds.", float64(end), nil)
	}
}

// collectStreams collects metrics for the agents connected to this server.
func (c memberCollector) collectStreams(out chan<- prometheus.Metric, gauge func(name, help string, value float64, labels prometheus.Labels)) {
	s := c.agents.Metrics()
	isolated := 0.0
	if s.Isolated {
		isolated = 1
	}
	gauge("agent_streams", "Agents connected to this server.", float64(s.Streams), nil)
	gauge("agent_streams_waiting", "Connected agents that are queued to receive updates.", float64(s.Waiting), nil)
	gauge("agent_streams_syncing", "Agents that are receiving their initial state.", float64(s.Syncing), nil)
	gauge("isolated", "1 if this server is rejecting agents because it cannot reach a quorum.", isolated, nil)
	gauge("watch_lag_seconds", "How long the slowest agent has been waiting for updates, or 0 if all agents are up to date.", s.Lag.Seconds(), nil)
	gauge("watch_lag_revisions", "Number of revisions that the slowest agent is behind.", float64(s.Behind), nil)
	buckets := make(map[float64]uint64, len(s.Delays))
	for bound, count := range s.Delays {
		buckets[bound.Seconds()] = count
	}
	out <- prometheus.MustNewConstHistogram(prometheus.NewDesc("mesh_server_watch_delay_seconds",
		"Time from when this server sees a change until it sends the change to an agent.", nil, nil), s.Sent, s.Took.Seconds(), buckets)
}

// lastRoot returns the expiration time of the longest-lived root, in Unix seconds.
func lastRoot(bundle ca.Bundle, trustDomain string) int64 {
	var end int64
	for _, root := range bundle.Roots(trustDomain) {
		end = max(end, root.NotAfter.Unix())
	}
	return end
}
