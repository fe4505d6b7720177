package dataplane

import (
	"bytes"
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy/http1"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/metrics"
	"github.com/meshd/meshd/proxy/ratelimit"
)

// rateLimits holds the rate limiters of the local services, and their metrics.
type rateLimits struct {
	ratelimit.Set
	metrics *metrics.Metrics
	refused *prometheus.CounterVec
	share   *prometheus.Desc
}

// portLimits holds the limiters that can apply to a port's requests.
type portLimits struct {
	port  *ratelimit.Limiter
	rules map[string]*ratelimit.Limiter
}

func newRateLimits(r prometheus.Registerer, m *metrics.Metrics) *rateLimits {
	l := &rateLimits{
		metrics: m,
		refused: promauto.With(r).NewCounterVec(
			prometheus.CounterOpts{Name: "mesh_rate_limited_total", Help: "Requests and connections rejected by a rate limit."},
			[]string{"source", "destination", "scope", "limit"}),
		share: prometheus.NewDesc("mesh_rate_limit_share_ratio", "Fraction of a shared rate limit allocated to this host.", []string{"destination", "scope"}, nil),
	}
	r.MustRegister(l)
	return l
}

// RateLimits returns the limiters, which need their shares from the leader.
func (p *Plane) RateLimits() *ratelimit.Set { return &p.rateLimits.Set }

// attach attaches limiters to the snapshot's ports. It modifies limiters in use, so the snapshot must not be rejected afterward.
func (l *rateLimits) attach(s *snapshot) {
	specs := map[ratelimit.ID]traffic.RateLimit{}
	for _, in := range s.inbounds {
		for _, limit := range in.traffic.RateLimits {
			specs[ratelimit.ID{Service: in.destination, Scope: limit.Scope()}] = limit.RateLimit
		}
	}
	limiters := l.Configure(specs, time.Now())
	for _, in := range s.inbounds {
		for _, limit := range in.traffic.RateLimits {
			if in.limits == nil {
				in.limits = &portLimits{rules: map[string]*ratelimit.Limiter{}}
			}
			if limiter := limiters[ratelimit.ID{Service: in.destination, Scope: limit.Scope()}]; limit.Rule == "" {
				in.limits.port = limiter
			} else {
				in.limits.rules[limit.Rule] = limiter
			}
		}
	}
}

// admitConnection reports whether a new TCP session is within the limit of its port.
func (l *rateLimits) admitConnection(c *connection, in *inboundRoute) bool {
	if in.limits == nil {
		return true
	}
	refusal, ok := ratelimit.Admit(nil, in.limits.port, &ratelimit.Request{Now: time.Now(), Source: c.sourceKey})
	if !ok {
		l.count(c, in, refusal)
	}
	return ok
}

// admitRequest returns an error if the request exceeds a rate limit. in.limits must not be nil.
func (l *rateLimits) admitRequest(r *request, in *inboundRoute) *l7.Error {
	if r.ex.Mesh.Mirror { // a mirrored request must not consume quota
		return nil
	}
	req := ratelimit.Request{Now: r.routing.now, Source: r.conn.sourceKey, Headers: &r.headers}
	refusal, ok := ratelimit.Admit(in.limits.rules[string(r.ex.Mesh.Rule)], in.limits.port, &req)
	others := r.ex.Mesh.OtherRules
	for i, name := range others {
		same := func(other []byte) bool { return bytes.Equal(other, name) }
		if ok && !same(r.ex.Mesh.Rule) && !slices.ContainsFunc(others[:i], same) { // a repeated name must not use up a shared limit
			refusal, ok = ratelimit.Admit(in.limits.rules[string(name)], nil, &req)
		}
	}
	if ok {
		return nil
	}
	l.count(r.conn, in, refusal)
	return &l7.Error{Reason: l7.RateLimited, RetryAfter: refusal.Wait, Detail: refusal.Scope + ": " + refusal.Kind.String() + " = " + refusal.Rate.String()}
}

func (l *rateLimits) count(c *connection, in *inboundRoute, r ratelimit.Refusal) {
	l.refused.WithLabelValues(l.metrics.SourceLabel(c.source), in.destination.String(), r.Scope, r.Kind.String()).Inc()
}

// nameRules tells the destination's proxy which rules' limits an attempt counts against. That proxy can't match the rules itself, because
// a rule may have modified the request. The limits don't apply after a failover to another service.
func (r *request) nameRules() {
	head, w := &r.ex.Request, &r.routing
	if r.attempts > 1 {
		head.Fields = slices.DeleteFunc(head.Fields, func(f http1.Field) bool { return http1.EqualFold(f.Name, l7.FieldRule) })
	}
	if w.to.cluster.Service != w.route.cluster.Service {
		return
	}
	if w.route.router.LimitsPaths() {
		for _, other := range w.route.router.OtherLimits(&w.asked, head.Readings, w.to.Action) {
			head.Fields.Add(bytesOf(l7.FieldRule), bytesOf(other.Name))
		}
	}
	if w.to.Action.RateLimit != nil { // last, because an older proxy reads only the last field
		head.Fields.Add(bytesOf(l7.FieldRule), bytesOf(w.to.Action.Name))
	}
}

// Describe implements prometheus.Collector.
func (l *rateLimits) Describe(out chan<- *prometheus.Desc) { out <- l.share }

// Collect implements prometheus.Collector.
func (l *rateLimits) Collect(out chan<- prometheus.Metric) {
	for _, s := range l.Shares() {
		out <- prometheus.MustNewConstMetric(l.share, prometheus.GaugeValue, s.Total, s.Service.String(), s.Scope)
	}
}
