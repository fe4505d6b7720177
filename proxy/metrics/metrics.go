// Package metrics defines the Prometheus metrics for a proxy's traffic.
package metrics

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/http1"
)

// maxEdges limits the source and destination pairs that get their own series, with headroom for other
// namespaces (fair.Admits). Additional pairs are counted together as "other".
const maxEdges = 2000

// overflowLabel replaces the label values of the series that exceed a limit.
const overflowLabel = "other"

// DurationBuckets returns the histogram bounds in seconds. They are finer around the typical latency of a mesh hop.
func DurationBuckets() []float64 {
	return []float64{0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10}
}

// classes are the values of the label "class", by status / 100. 0 is a request that got no response.
var classes = [flow.Classes]string{"none", "1xx", "2xx", "3xx", "4xx", "5xx"}

// Metrics holds a proxy's metrics. The metrics for a pair of services are in an [Edge]. Look it up once per connection, because a
// label lookup on every request is too expensive.
type Metrics struct {
	requests        *prometheus.CounterVec
	statuses        *prometheus.CounterVec
	duration        *prometheus.HistogramVec
	Failures        *prometheus.CounterVec
	tcpConns        *prometheus.CounterVec
	zoneBytes       *prometheus.CounterVec
	tcpBytes        *prometheus.CounterVec
	denials         *prometheus.CounterVec
	Open            map[flow.Direction]prometheus.Gauge
	HandshakeErrors *prometheus.CounterVec
	Refused         *prometheus.CounterVec
	Cut             *prometheus.CounterVec
	Lost            *prometheus.CounterVec
	Proofs          *prometheus.CounterVec
	Detected        *prometheus.CounterVec
	Memory          Memory
	Drained         prometheus.Counter
	revision        prometheus.Gauge
	applied         prometheus.Gauge
	expiry          *prometheus.GaugeVec

	Ejections     *prometheus.CounterVec
	Panics        *prometheus.CounterVec
	Unreachable   *prometheus.CounterVec
	Overflows     *prometheus.CounterVec
	HTTP1Refusals *prometheus.CounterVec

	decisions []decisionCounters // the usual reasons first
	observed  *prometheus.CounterVec

	mu      sync.RWMutex
	edges   map[EdgeKey]*Edge
	edgesOf map[string]int // by namespace

	trustDomain atomic.Value // a string: the active plan's trust domain
}

// New registers the metrics. planAge returns the active plan's age in seconds.
func New(r prometheus.Registerer, planAge func() float64) *Metrics {
	f := promauto.With(r)
	vec := func(name, help string, labels ...string) *prometheus.CounterVec {
		return f.NewCounterVec(prometheus.CounterOpts{Name: name, Help: help}, labels)
	}
	m := &Metrics{
		requests: vec("mesh_requests_total", "Completed HTTP requests, by status class. The class is none if there was no response.",
			"source", "destination", "direction", "class"),
		statuses: vec("mesh_grpc_requests_total", "Completed gRPC requests, by gRPC status. The status is none if the response had no status.",
			"source", "destination", "direction", "grpc_status"),
		duration: prometheus.NewHistogramVec(prometheus.HistogramOpts{
			Name: "mesh_request_duration_seconds", Buckets: DurationBuckets(),
			Help: "Time from the first byte of a request to the last byte of its response.",
		}, []string{"source", "destination", "direction"}),
		Failures: vec("mesh_request_failures_total", "HTTP requests failed by the proxy itself, by reason.", "direction", "reason"),
		tcpConns: vec("mesh_tcp_connections_total", "TCP sessions that were allowed and connected.", "source", "destination", "direction"),
		tcpBytes: vec("mesh_tcp_bytes_total", "Bytes transferred in TCP sessions. Sent means from source to destination.",
			"source", "destination", "direction", "way"),
		zoneBytes: vec("mesh_zone_bytes_total", "HTTP body and TCP bytes that local services exchanged with each zone.",
			"source_zone", "destination_zone", "way"),
		denials: vec("mesh_denials_total", "Requests and connections denied by intentions, including calls that match no intention.",
			"source", "destination", "direction"),
		HandshakeErrors: vec("mesh_handshake_errors_total", "Failed TLS handshakes on the mesh port.", "reason"),
		Refused:         vec("mesh_connections_refused_total", "Connections rejected before any data was forwarded.", "direction", "reason"),
		Cut:             vec("mesh_connections_cut_total", "Established connections closed by the proxy.", "direction", "reason"),
		Lost: vec("mesh_lost_sessions_total", "TCP sessions that the caller's proxy could not deliver after their clients had sent data and closed.",
			"source", "destination", "reason"),
		Proofs: vec("mesh_certificate_proofs_total", "Renewed certificates that other proxies presented on open connections, by result.",
			"result"),
		Detected: vec("mesh_protocol_detections_total", "Application connections to ports without a declared protocol, by detected protocol.",
			"protocol"),
		Drained: f.NewCounter(prometheus.CounterOpts{
			Name: "mesh_connections_drained_total",
			Help: "Connections that drained gracefully during a proxy shutdown or restart. Excludes connections that were forcibly closed.",
		}),
		Memory:   newMemory(f),
		Open:     map[flow.Direction]prometheus.Gauge{},
		revision: f.NewGauge(prometheus.GaugeOpts{Name: "mesh_plan_revision", Help: "Revision of the active proxy configuration."}),
		applied: f.NewGauge(prometheus.GaugeOpts{
			Name: "mesh_plan_applied_timestamp_seconds", Help: "Time when the active proxy configuration was applied.",
		}),
		expiry: f.NewGaugeVec(prometheus.GaugeOpts{
			Name: "mesh_certificate_expiry_timestamp_seconds", Help: "Time when a local service's certificate expires.",
		}, []string{"identity"}),
		Ejections: vec("mesh_ejections_total", "Endpoint ejections, including those caused by failed probes.", "source", "destination", "port"),
		Panics: vec("mesh_panic_attempts_total", "Attempts sent to an ejected endpoint because all endpoints were ejected.",
			"source", "destination", "port"),
		Unreachable: vec("mesh_upstream_unreachable_total",
			"Requests and connections that failed early, because no instance responded and other calls were already waiting.",
			"source", "destination", "port"),
		Overflows: vec("mesh_overflow_total", "Requests and connections rejected because the upstream's circuit breaker limit was reached.",
			"source", "destination", "port", "limit"),
		HTTP1Refusals: vec("mesh_http1_refusals_total", "HTTP/1 requests and responses rejected by a header limit.", "limit"),

		edges: map[EdgeKey]*Edge{}, edgesOf: map[string]int{},
	}
	m.observed, m.decisions = newObserved(f), newDecisions(f)
	r.MustRegister(durations{m}, newSessions(m))
	open := f.NewGaugeVec(prometheus.GaugeOpts{
		Name: "mesh_connections_open", Help: "Open connections, by the side that opened them.",
	}, []string{"direction"})
	for _, direction := range []flow.Direction{flow.Inbound, flow.Outbound} {
		m.Open[direction] = open.WithLabelValues(string(direction))
	}
	for _, limit := range http1.AllLimits() {
		m.HTTP1Refusals.WithLabelValues(string(limit))
	}
	f.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "mesh_plan_age_seconds", Help: "Time since the active proxy configuration was applied, or 0 if there is none.",
	}, planAge)
	return m
}

// PlanApplied updates the metrics for a newly active plan.
// leaves has the certificates that have changed, with nil for a removed one.
func (m *Metrics) PlanApplied(trustDomain string, revision uint64, now time.Time, leaves map[spiffe.ID]*ca.Leaf) {
	m.trustDomain.Store(trustDomain)
	m.revision.Set(float64(revision))
	m.applied.Set(float64(now.UnixMilli()) / 1000)

	for id, leaf := range leaves {
		if leaf == nil {
			m.expiry.DeleteLabelValues(id.String())
		} else {
			m.expiry.WithLabelValues(id.String()).Set(float64(leaf.NotAfter().Unix()))
		}
	}
}
