package metrics

import (
	"maps"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/fair"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/l7"
)

// EdgeKey identifies a source and destination pair, as seen from one side of the connection.
type EdgeKey struct {
	Direction   flow.Direction
	Source      spiffe.ID
	Destination catalog.Name
	// TrustDomain is set for a destination in a peer mesh.
	TrustDomain string
}

func (k EdgeKey) localNamespace() string {
	if k.Direction == flow.Outbound {
		return k.Source.Namespace
	}

	return k.Destination.Namespace
}

// Edge holds the time series for one EdgeKey. A Releaser can delete them, so pass a cached Edge through Metrics.Use.
type Edge struct {
	used     atomic.Bool // since the last Releaser.Release
	released atomic.Bool

	Requests                 [flow.Classes]prometheus.Counter // by status / 100; 0 is a request that got no response
	Duration                 prometheus.Observer
	Sessions                 prometheus.Counter // TCP only, as are the byte counters
	BytesSent, BytesReceived prometheus.Counter
	Denied                   prometheus.Counter
	Open                     atomic.Int64 // TCP sessions
	ResponseTimes            ResponseTimes
	Outcomes                 Outcomes

	labels [3]string
	grpc   [flow.GRPCStatuses + 1]atomic.Pointer[counter] // created lazily, since most edges have none
	// For samples only: the number of requests in Denied, and the number of requests that were not forwarded.
	deniedRequests, unsent atomic.Uint64

	exemplars exemplars
	limited   atomic.Uint64 // rate-limited requests
	key       EdgeKey

	// Metrics.mu guards the retention state.
	retainedSince          time.Time
	wasPlanned, wasRemoved bool
}

// Edge returns the series of a pair. It takes a lock, so call it once per connection.
func (m *Metrics) Edge(key EdgeKey) *Edge {
	m.mu.RLock()
	e := m.edges[key]
	m.mu.RUnlock()
	if e != nil {
		return e.markUsed()
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if e := m.edges[key]; e != nil {
		return e
	}
	source, destination, direction := m.SourceLabel(key.Source), key.Destination.String(), string(key.Direction)
	if key.Direction == flow.Outbound { // the source is local, even before the first plan has set the trust domain
		source = ServiceLabel(key.Source)
	}
	if key.TrustDomain != "" {
		destination = spiffe.Service(key.TrustDomain, key.Destination.Namespace, key.Destination.Name).String()
	}
	namespace := key.localNamespace()
	if fair.Admits(m.edgesOf[namespace], len(m.edges), maxEdges) {
		m.edgesOf[namespace]++
	} else {
		key = EdgeKey{Direction: key.Direction}
		if e := m.edges[key]; e != nil {
			return e
		}
		source, destination = overflowLabel, overflowLabel
	}
	e = &Edge{
		key:           key,
		labels:        [3]string{source, destination, direction},
		Duration:      m.duration.WithLabelValues(source, destination, direction),
		Sessions:      m.tcpConns.WithLabelValues(source, destination, direction),
		BytesSent:     m.tcpBytes.WithLabelValues(source, destination, direction, "sent"),
		BytesReceived: m.tcpBytes.WithLabelValues(source, destination, direction, "received"),
		Denied:        m.denials.WithLabelValues(source, destination, direction),
	}
	for i, class := range classes {
		e.Requests[i] = m.requests.WithLabelValues(source, destination, direction, class)
	}
	m.edges[key] = e
	return e.markUsed()
}

// Edges returns the series of all pairs that have been looked up.
func (m *Metrics) Edges() map[EdgeKey]*Edge {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return maps.Clone(m.edges)
}

// counter wraps the prometheus.Counter interface so that it can be stored in an atomic.Pointer.
type counter struct{ prometheus.Counter }

// CountGRPC counts a gRPC request.
func (m *Metrics) CountGRPC(e *Edge, status int) {
	if status < 0 || status >= flow.GRPCStatuses {
		status = flow.GRPCStatuses
	}
	c := e.grpc[status].Load()
	if c == nil {
		c = &counter{m.statuses.WithLabelValues(e.labels[0], e.labels[1], e.labels[2], flow.GRPCStatusName(status))}
		e.grpc[status].Store(c)
	}
	c.Inc()
}

// SourceLabel is like ServiceLabel, for a caller. A caller from another trust domain
// gets its SPIFFE ID, so that it can't pass for a local service.
func (m *Metrics) SourceLabel(id spiffe.ID) string {
	own, _ := m.trustDomain.Load().(string)
	return LabelIn(own, id)
}

// LabelIn returns ServiceLabel(id) if id is in the trust domain own, and the SPIFFE ID otherwise.
func LabelIn(own string, id spiffe.ID) string {
	if id.TrustDomain != own {
		return id.String()
	}
	return ServiceLabel(id)
}

// ServiceLabel returns NAMESPACE/SERVICE for a service, and the SPIFFE ID for anything else.
func ServiceLabel(id spiffe.ID) string {
	if id.Kind == spiffe.KindService {
		return id.Namespace + "/" + id.Name
	}
	return id.String()
}

func valueOf(c prometheus.Counter) uint64 {
	var m dto.Metric
	_ = c.Write(&m) // a counter never fails
	return uint64(m.GetCounter().GetValue())
}

// Read reads the counters.
func (e *Edge) Read(out *flow.Edge) {
	for i, c := range e.Requests {
		out.Requests[i] = valueOf(c)
	}
	out.Denied, out.DeniedRequests, out.Unsent = valueOf(e.Denied), e.deniedRequests.Load(), e.unsent.Load()
	out.Sessions, out.Open, out.Limited = valueOf(e.Sessions), e.Open.Load(), e.limited.Load()
	out.Sent, out.Received = valueOf(e.BytesSent), valueOf(e.BytesReceived)
	out.ResponseTimes = e.ResponseTimes.counts()
	out.Outcomes = &flow.EdgeOutcomes{
		Errors: e.Outcomes.errors.Load(), Denied: e.Outcomes.denied.Load(), Limited: e.Outcomes.limited.Load(),
		Latency: e.Outcomes.latency.counts(), ResponseTimes: e.ResponseTimes.sketch.counts(), FailedSessions: e.Outcomes.failedSessions.Load(),
	}
	var m dto.Metric
	if histogram, ok := e.Duration.(prometheus.Metric); ok {
		_ = histogram.Write(&m) // a histogram never fails
	}
	h, before := m.GetHistogram(), uint64(0)
	if h.GetSampleCount() == 0 {
		return
	}
	for _, b := range h.GetBucket() {
		out.Durations = append(out.Durations, b.GetCumulativeCount()-before)
		before = b.GetCumulativeCount()
	}
	out.Durations = append(out.Durations, h.GetSampleCount()-before)
}

// CountFailure counts a request that was not forwarded normally.
func (e *Edge) CountFailure(direction flow.Direction, reason l7.Reason, v flow.Verdict) {
	if v == flow.Denied {
		e.Denied.Inc()
		e.deniedRequests.Add(1)
		return
	}
	if v == flow.Limited {
		e.limited.Add(1)
		return
	}
	switch reason {
	case l7.NoHealthyInstance, l7.ConnectFailed, l7.NoLeaf, l7.Overload, l7.Draining, l7.NoRoute:
		if direction == flow.Outbound {
			e.unsent.Add(1)
		}
	default:
	}
}
