package metrics

import (
	"cmp"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"

	"github.com/meshd/meshd/proxy/flow"
)

const (
	// releaseInterval is how often series are checked.
	releaseInterval = time.Minute
	// shortRetention is how long the series of a removed service stay, for a final scrape or for the service's return.
	shortRetention = 5 * time.Minute
	// longRetention is how long unused series stay if the proxy can't tell whether the remote service exists. It covers daily jobs.
	longRetention = 25 * time.Hour
)

// Pair holds the values of the labels "source" and "destination".
type Pair struct{ Source, Destination string }

// Planned lists what a proxy's plan contains, by label value.
type Planned struct {
	Local     map[string]bool
	Upstreams map[Pair]bool
}

// Releaser deletes the series of services that are gone. It is not safe for concurrent use.
type Releaser struct {
	Metrics *Metrics
	Routes  *Routes
	// Others are further metrics with a "destination" or "gateway" label, and optionally a "source" label.
	Others []*prometheus.MetricVec

	last time.Time
}

// nearlyFull reports whether making room in a table is more important than retention.
func nearlyFull(size, limit int) bool { return 4*size >= 3*limit }

// Due reports whether the next periodic Release is due.
func (r *Releaser) Due(now time.Time) bool { return now.Sub(r.last).Abs() >= releaseInterval }

// Crowded reports whether a new plan needs a Release to make room for its services.
func (r *Releaser) Crowded() bool {
	r.Metrics.mu.RLock()
	defer r.Metrics.mu.RUnlock()

	r.Routes.mu.Lock()
	defer r.Routes.mu.Unlock()

	return nearlyFull(len(r.Metrics.edges), maxEdges) || nearlyFull(len(r.Routes.series), maxRoutes)
}

// Release deletes the series whose retention has ended.
func (r *Releaser) Release(now time.Time, plan Planned) {
	r.last = now
	m := r.Metrics

	vectors := append([]*prometheus.MetricVec{
		m.observed.MetricVec, m.Ejections.MetricVec, m.Panics.MetricVec, m.Unreachable.MetricVec, m.Overflows.MetricVec, m.Lost.MetricVec,
	}, r.Others...)

	// Listing the series first ensures that a new pair's edge is found too.
	series := make([][]prometheus.Labels, len(vectors))
	for i, vector := range vectors {
		series[i] = listSeries(vector)
	}

	retained, crowded := m.releaseEdges(now, plan)
	r.Routes.release(plan, retained)

	for i, vector := range vectors {
		for _, labels := range series[i] {
			pair := Pair{labels["source"], cmp.Or(labels["destination"], labels["gateway"])}
			mayLackEdge := plan.Local[pair.Destination] && (pair.Source == "" || crowded)

			if !retained[pair] && !plan.Upstreams[pair] && !mayLackEdge {
				vector.Delete(labels)
			}
		}
	}
}

func listSeries(vector *prometheus.MetricVec) (all []prometheus.Labels) {
	collected := make(chan prometheus.Metric, 64)
	go func() {
		defer close(collected)
		vector.Collect(collected)
	}()

	for metric := range collected {
		var sample dto.Metric
		_ = metric.Write(&sample) // counters and histograms never fail

		labels := prometheus.Labels{}
		for _, label := range sample.GetLabel() {
			labels[label.GetName()] = label.GetValue()
		}

		all = append(all, labels)
	}

	return all
}

// releaseEdges deletes the expired edges. It returns the remaining pairs, and their local services as pairs without a source.
func (m *Metrics) releaseEdges(now time.Time, plan Planned) (retained map[Pair]bool, crowded bool) {
	m.mu.Lock()
	defer m.mu.Unlock()

	crowded = nearlyFull(len(m.edges), maxEdges)
	unused := map[[3]string]*Edge{}

	for key, e := range m.edges {
		if e.labels[0] == overflowLabel || !e.expired(now, plan, crowded) || !e.tryRelease() {
			continue
		}

		unused[e.labels] = e
		delete(m.edges, key)
		refund(m.edgesOf, key.localNamespace())
	}

	retained = map[Pair]bool{}
	for _, e := range m.edges {
		delete(unused, e.labels) // edges with the same labels share their series
		retained[e.pair()] = true
		retained[Pair{Destination: e.localService()}] = true
	}

	for _, e := range unused {
		m.deleteSeries(e)
	}

	return retained, crowded
}

func refund(byNamespace map[string]int, namespace string) {
	byNamespace[namespace]--
	if byNamespace[namespace] == 0 {
		delete(byNamespace, namespace)
	}
}

func (m *Metrics) deleteSeries(e *Edge) {
	source, destination, direction := e.labels[0], e.labels[1], e.labels[2]

	m.duration.DeleteLabelValues(source, destination, direction)
	m.tcpConns.DeleteLabelValues(source, destination, direction)
	m.tcpBytes.DeleteLabelValues(source, destination, direction, "sent")
	m.tcpBytes.DeleteLabelValues(source, destination, direction, "received")
	m.denials.DeleteLabelValues(source, destination, direction)

	for _, class := range classes {
		m.requests.DeleteLabelValues(source, destination, direction, class)
	}

	for status := range e.grpc {
		if e.grpc[status].Load() != nil {
			m.statuses.DeleteLabelValues(source, destination, direction, flow.GRPCStatusName(status))
		}
	}
}

func (e *Edge) pair() Pair { return Pair{e.labels[0], e.labels[1]} }

func (e *Edge) localService() string {
	if e.key.Direction == flow.Outbound {
		return e.pair().Source
	}

	return e.pair().Destination
}

// expired updates the edge's retention state, and reports whether its retention has ended. Metrics.mu must be held.
func (e *Edge) expired(now time.Time, plan Planned, crowded bool) bool {
	planned := e.key.Direction == flow.Outbound && plan.Upstreams[e.pair()]
	e.wasPlanned = e.wasPlanned || planned
	removed := !planned && (e.wasPlanned || !plan.Local[e.localService()])
	pinned := planned || e.Open.Load() > 0

	if e.used.Swap(false) || pinned || removed != e.wasRemoved {
		e.retainedSince = now
	}

	e.wasRemoved = removed

	switch {
	case pinned:
		return false
	case removed && crowded:
		return true
	case removed || crowded:
		return now.Sub(e.retainedSince) >= shortRetention
	default:
		return now.Sub(e.retainedSince) >= longRetention
	}
}

// tryRelease marks the edge as released, unless a session has just opened. OpenSession takes the same steps in the opposite order.
func (e *Edge) tryRelease() bool {
	e.released.Store(true)
	if e.Open.Load() > 0 {
		e.released.Store(false)
	}

	return e.released.Load()
}

// Use marks a cached edge as used and returns it, or returns its replacement if it has been released. Only the latter takes a lock.
func (m *Metrics) Use(e *Edge) *Edge {
	if e.released.Load() {
		return m.Edge(e.key)
	}

	return e.markUsed()
}

func (e *Edge) markUsed() *Edge {
	if !e.used.Load() {
		e.used.Store(true)
	}

	return e
}

// OpenSession is like Use, and increments the result's Open. An edge isn't released while it has open sessions.
func (m *Metrics) OpenSession(e *Edge) *Edge {
	for {
		e.Open.Add(1)
		if !e.released.Load() {
			return e.markUsed()
		}

		e.Open.Add(-1)
		e = m.Edge(e.key)
	}
}
