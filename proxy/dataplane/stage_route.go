package dataplane

import (
	"cmp"
	"log/slog"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/balance"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/l7"
)

// routeState tracks the routing of one request or TCP session: its current destination, and the instances that were already tried.
type routeState struct {
	route  *upstreamRoute
	asked  traffic.Request
	now    time.Time // when the attempt began
	to     *destination
	why    traffic.Reason
	hash   uint64
	pinned uint64 // the instance that the affinity cookie names

	tried   []int // instances of to
	refused []int // tried instances that didn't receive the request
	costly  int   // see maxRefusals
	spent   []int // targets whose instances have all refused

	firstAttempt time.Time     // zero until an attempt has missed
	outage       *outageWait   // nil unless a connection attempt has timed out
	trial        *restartTrial // nil unless the call has tried stopped instances
}

// reset drops every reference, but keeps the memory.
func (w *routeState) reset() {
	tried, refused, spent := w.tried[:0], w.refused[:0], w.spent[:0]
	*w = routeState{} // in place, unlike a literal that refers to w
	w.tried, w.refused, w.spent = tried, refused, spent
}

// Usable implements traffic.Health. An instance whose ejection is over counts, or nothing would ever probe it.
func (w *routeState) Usable(target int) bool {
	return !slices.Contains(w.spent, target) &&
		slices.ContainsFunc(w.route.targets[target].endpoints, func(e *endpoint) bool { return !e.state.Out(w.now) })
}

// decide chooses the destination. It returns false if only exhausted destinations remain.
func (w *routeState) decide() bool {
	choice, why := w.route.router.Decide(&w.asked, w)
	to := w.route.choices[choice.ID]
	if far, reason := w.failOverToPeer(choice, why); far != nil {
		to, why = far, reason
	}
	// An empty destination would hide why the instances that were tried have failed.
	isEmpty := len(to.endpoints) == 0 && to.lastResort == nil
	if slices.Contains(w.spent, to.Target) || len(w.spent) > 0 && isEmpty {
		return false
	}
	w.to, w.why, w.hash, w.pinned = to, why, 0, 0
	w.tried, w.refused, w.costly = w.tried[:0], w.refused[:0], 0
	if choice.Balance.Hashes() {
		if hash, ok := w.route.router.Hash(choice, &w.asked); ok {
			affinity, _ := choice.Affinity(&w.asked)
			w.hash, w.pinned = max(hash, 1), affinity.Instance
		}
	}
	if why == traffic.BySpill || why == traffic.ByFailover || to.Choice != choice {
		w.diverted()
	}
	return true
}

// diverted counts traffic that is diverted from its route's preferred destination, and logs the first occurrence under each plan.
func (w *routeState) diverted() {
	t := w.to.telemetry
	w.count(t.traffic.Diverted, string(w.why))
	if !w.to.told.Swap(true) {
		t.log.Warn("route destination has no instances; sending its traffic to another destination", upstreamAttr(w.route.cluster.Name),
			slog.String("to", proxy.DescribeCluster(w.to.cluster.Name)), slog.String("subset", w.to.subset), slog.String("reason", string(w.why)))
	}
}

// count counts an event of the destination.
func (w *routeState) count(events *prometheus.CounterVec, what string) {
	events.WithLabelValues(w.to.labels[0], w.to.labels[1], w.to.labels[2], what).Inc()
}

// pick wraps balancer.pick. It reuses an instance only after trying all other usable ones, and never one that rejected the request.
func (w *routeState) pick(session bool) (*endpoint, int) {
	if len(w.tried) > len(w.refused) && !w.untried() {
		last := w.tried[len(w.tried)-1]
		if w.tried = append(append(w.tried[:0], w.refused...), last); !w.untried() {
			w.tried = w.tried[:len(w.refused)]
		}
	}
	e, i := w.to.pick(balance.Request{Now: w.now, Tried: w.tried, Hash: w.hash, Pinned: w.pinned, Session: session})
	if e != nil {
		w.tried = append(w.tried, i)
	}
	return e, i
}

// hasAlternative reports whether there may be a second instance to try.
func (w *routeState) hasAlternative() bool {
	return len(w.to.endpoints) > 1 || len(w.route.targets) > 1
}

// untried reports whether an instance is left that is not ejected.
func (w *routeState) untried() bool {
	for i, e := range w.to.endpoints {
		if !slices.Contains(w.tried, i) && !e.state.Out(w.now) {
			return true
		}
	}
	return false
}

// credit attributes metrics and records to the service that actually receives the traffic.
func (w *routeState) credit(s *subject) {
	to := w.to
	if to.cluster.Service == s.target {
		return
	}
	if to.edge.Load() == nil {
		to.edge.Store(to.telemetry.edge(flow.Outbound, w.route.source, to.cluster.Service))
	}
	s.edge, s.target = to.edge.Load(), to.cluster.Service
}

// routeStage matches a request against the rules of its route, and chooses the destination.
type routeStage struct{ stageBase }

func (s *routeStage) forward() l7.Response {
	r := s.r
	head, w := &r.ex.Request, &r.routing
	r.inherit()
	r.headers.set(r.ex)
	w.now = time.Now()
	w.asked = traffic.Request{
		Method: view(head.Method), Host: view(head.Authority), Path: head.RoutePath(), Query: view(head.RawQuery), Headers: &r.headers,
	}
	if w.route.needs&withRules != 0 {
		w.asked.Random = random()
	}
	if r.ingress.inUse() {
		w.asked.Client, w.asked.NewKey = r.ingress.edge.Client, r.ingress.edge.NewKey()
	}
	if w.route.needs&withAffinity != 0 && w.asked.NewKey == 0 {
		w.asked.NewKey = random()
	}
	stripped := r.ex.Mesh.Count
	if w.route.cluster.Traffic.Override {
		w.asked.Override = cmp.Or(view(r.ex.Mesh.Route), r.parent.override)
		stripped -= min(len(r.ex.Mesh.Route), 1)
	}
	if stripped > 0 {
		r.plane.telemetry.traffic.Stripped.WithLabelValues("request").Add(float64(stripped))
	}
	if w.route.fixed != nil {
		w.to, w.why = w.route.fixed, traffic.ByWeight
	} else {
		w.decide()
	}
	r.blocking, r.needs = w.route.blocks[r.version], r.needs|w.route.needs
	if r.grpc || r.parent.id != 0 {
		r.needs |= withTimeouts
	}
	return s.pass()
}

func random() uint64 { return rand.Uint64() } //nolint:gosec // ChaCha8, seeded by the kernel
