package metrics

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"github.com/meshd/meshd/internal/fair"
	"github.com/meshd/meshd/proxy/flow"
)

// maxRoutes limits the combinations of caller and routing rule that get their own series, with headroom for other namespaces
// (fair.Admits). Additional ones are counted together as "other".
const maxRoutes = 500

// RouteKey holds the labels of a Route. Rule is the name of a routing rule, so no value comes from a request.
type RouteKey struct{ Source, Destination, Rule string }

// Routes holds the opt-in metrics for named routing rules. It is safe for concurrent use.
type Routes struct {
	requests *prometheus.CounterVec
	duration *prometheus.HistogramVec

	mu          sync.Mutex
	series      map[RouteKey]*Route
	byNamespace map[string]int
}

// Route holds the time series for one RouteKey.
type Route struct {
	requests [flow.Classes]prometheus.Counter
	duration prometheus.Observer
	released atomic.Bool
}

// Released reports whether the series have been deleted, so that a cached Route must be looked up again.
func (r *Route) Released() bool { return r.released.Load() }

// NewRoutes registers the metrics. They have no series until Route is called.
func NewRoutes(r prometheus.Registerer) *Routes {
	factory := promauto.With(r)

	return &Routes{
		requests: factory.NewCounterVec(prometheus.CounterOpts{
			Name: "mesh_route_requests_total", Help: "Completed HTTP requests that matched a named routing rule, by status class.",
		}, []string{"source", "destination", "route", "class"}),
		duration: factory.NewHistogramVec(prometheus.HistogramOpts{
			Name: "mesh_route_request_duration_seconds", Help: "Duration of the requests that matched a named routing rule.", Buckets: DurationBuckets(),
		}, []string{"source", "destination", "route"}),
		series:      map[RouteKey]*Route{},
		byNamespace: map[string]int{},
	}
}

// Route returns the series for a key, and charges them to the source's namespace. It takes a lock, so cache the result.
func (r *Routes) Route(key RouteKey) *Route {
	r.mu.Lock()
	defer r.mu.Unlock()

	if route := r.series[key]; route != nil {
		return route
	}

	namespace := fair.Namespace(key.Source)
	if fair.Admits(r.byNamespace[namespace], len(r.series), maxRoutes) {
		r.byNamespace[namespace]++
	} else {
		key = RouteKey{Source: overflowLabel, Destination: overflowLabel, Rule: overflowLabel}
		if route := r.series[key]; route != nil {
			return route
		}
	}

	route := &Route{duration: r.duration.WithLabelValues(key.Source, key.Destination, key.Rule)}
	for i, class := range classes {
		route.requests[i] = r.requests.WithLabelValues(key.Source, key.Destination, key.Rule, class)
	}

	r.series[key] = route

	return route
}

// Count counts a request. class is its status / 100, or 0 if it got no response.
func (r *Route) Count(class int, took time.Duration) {
	r.requests[class].Inc()
	r.duration.Observe(took.Seconds())
}

// release deletes the series of upstreams that have left the plan. While there is room, they stay as long as their pair is retained.
func (r *Routes) release(plan Planned, retained map[Pair]bool) {
	r.mu.Lock()
	defer r.mu.Unlock()

	crowded := nearlyFull(len(r.series), maxRoutes)

	for key, route := range r.series {
		pair := Pair{key.Source, key.Destination}
		if key.Source == overflowLabel || plan.Upstreams[pair] || retained[pair] && !crowded {
			continue
		}

		route.released.Store(true)
		delete(r.series, key)
		refund(r.byNamespace, fair.Namespace(key.Source))
		r.duration.DeleteLabelValues(key.Source, key.Destination, key.Rule)

		for _, class := range classes {
			r.requests.DeleteLabelValues(key.Source, key.Destination, key.Rule, class)
		}
	}
}
