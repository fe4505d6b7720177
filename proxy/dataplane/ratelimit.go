package dataplane

import (
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/http1"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/metrics"
	"github.com/meshd/meshd/proxy/ratelimit"
)

// unroutedRule is the value of l7.FieldRule for a request that bypassed the destination's route. No rule can have this name.
const unroutedRule = "*"

// rateLimits holds the rate limiters of the local services, and their metrics.
type rateLimits struct {
	ratelimit.Set
	metrics *metrics.Metrics
	refused *prometheus.CounterVec
	share   *prometheus.Desc
}

// portLimits holds the limiters that can apply to a port's requests.
type portLimits struct {
	port    *ratelimit.Limiter
	rules   map[string]*ratelimit.Limiter
	matcher *traffic.LimitMatcher // nil if the plan has no rules for the port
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

// attach attaches limiters to a snapshot's new ports, which must include all that have any. It modifies limiters in use, so the snapshot
// must not be rejected afterward.
func (l *rateLimits) attach(ports map[string]*inboundRoute, departures map[string]*departure) {
	specs := map[ratelimit.ID]traffic.RateLimit{}
	for _, in := range ports {
		for _, limit := range in.traffic.RateLimits {
			specs[ratelimit.ID{Service: in.destination, Scope: limit.Scope()}] = limit.RateLimit
		}
	}
	limiters := l.Configure(specs, time.Now())

	type servicePort struct {
		service catalog.Name
		port    string
		removed *departure // a removed instance keeps its last settings
	}

	compiled := map[servicePort]*portLimits{}
	for name, in := range ports {
		if len(in.traffic.RateLimits)+len(in.traffic.Rules) == 0 {
			continue
		}

		key := servicePort{in.destination, in.Port, departures[name]}
		if compiled[key] == nil {
			compiled[key] = newPortLimits(in, limiters)
		}

		in.limits = compiled[key]
	}
}

func newPortLimits(in *inboundRoute, limiters map[ratelimit.ID]*ratelimit.Limiter) *portLimits {
	limits := &portLimits{rules: map[string]*ratelimit.Limiter{}}
	for _, limit := range in.traffic.RateLimits {
		limiter := limiters[ratelimit.ID{Service: in.destination, Scope: limit.Scope()}]
		if limit.Rule == "" {
			limits.port = limiter
		} else {
			limits.rules[limit.Rule] = limiter
		}
	}

	if len(in.traffic.Rules) > 0 {
		// The agent has validated the rules. Rejecting the plan over them would also hold back its denies.
		limits.matcher, _ = traffic.CompileLimits(in.destination, in.Port, in.traffic.Rules)
	}

	return limits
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
	var buffer [4]string
	names := in.appendLimitedRules(buffer[:0], r)

	req := ratelimit.Request{Now: r.routing.now, Source: r.conn.sourceKey, Headers: &r.headers}
	refusal, ok := in.limits.admit(names, &req, r.ex.Mesh.Mirror)
	if ok {
		return nil
	}

	r.mirrored = r.ex.Mesh.Mirror
	if !r.mirrored {
		l.count(r.conn, in, refusal)
	}

	return &l7.Error{Reason: l7.RateLimited, RetryAfter: refusal.Wait, Detail: refusal.Scope + ": " + refusal.Kind.String() + " = " + refusal.Rate.String()}
}

// admit counts a request against the port's limit, and once against each of the named rules' limits.
func (p *portLimits) admit(names []string, req *ratelimit.Request, mirrored bool) (ratelimit.Refusal, bool) {
	port := p.port
	for i := range max(len(names), 1) {
		var rule *ratelimit.Limiter
		if i < len(names) && !slices.Contains(names[:i], names[i]) {
			rule = p.rules[names[i]]
		}

		if mirrored { // copies must not use up the originals' quota, but any caller can claim to send one
			rule, port = rule.ForMirrors(req.Now), port.ForMirrors(req.Now)
		}

		if refusal, ok := ratelimit.Admit(rule, port, req); !ok {
			return refusal, false
		}

		port = nil
	}

	return ratelimit.Refusal{}, true
}

// appendLimitedRules appends the names of the rules that a request matches here, followed by the names that its caller sent.
func (in *inboundRoute) appendLimitedRules(names []string, r *request) []string {
	head, claimed := &r.ex.Request, view(r.ex.Mesh.Rule)
	if in.limits.matcher != nil {
		names = in.limits.matcher.AppendRules(names, &traffic.InboundRequest{
			Request: traffic.Request{
				Method: view(head.Method), Host: view(head.Authority), Path: head.RoutePath(), Query: view(head.RawQuery), Headers: &r.headers,
			},
			Readings: head.Readings, Source: in.localCaller(r), Unrouted: claimed == unroutedRule, Rule: claimed,
		})
	}

	if claimed != "" {
		names = append(names, claimed)
	}

	for _, name := range r.ex.Mesh.OtherRules {
		names = append(names, view(name))
	}

	return names
}

// localCaller returns the name of the calling service, or the zero name if it is in another mesh.
func (in *inboundRoute) localCaller(r *request) catalog.Name {
	if r.conn.source.TrustDomain != in.Service.TrustDomain {
		return catalog.Name{}
	}

	return flow.Service(r.conn.source)
}

// expectsMirror reports whether a request is marked as a copy, and the service's own route makes such copies.
func (in *inboundRoute) expectsMirror(r *request) bool {
	if !r.ex.Mesh.Mirror || in.limits == nil || in.limits.matcher == nil {
		return false
	}

	return in.limits.matcher.Mirrors(in.localCaller(r), view(r.ex.Request.Method))
}

func (l *rateLimits) count(c *connection, in *inboundRoute, r ratelimit.Refusal) {
	l.refused.WithLabelValues(l.metrics.SourceLabel(c.source), in.destination.String(), r.Scope, r.Kind.String()).Inc()
}

// needsRuleNames reports whether nameRules can have anything to say about the requests of a plan.
func needsRuleNames(p *traffic.Plan) bool {
	return p.Unrouted || len(p.Others) > 0 || len(traffic.Route{Rules: p.Rules}.RateLimits()) > 0
}

// nameRules tells the destination's proxy which rules' limits an attempt counts against. That proxy matches the rules too, but
// can't see the request as it was before a rule modified it.
func (s *callStage) nameRules() {
	r := s.r
	head, w := &r.ex.Request, &r.routing
	if r.attempts > 1 {
		head.Fields = slices.DeleteFunc(head.Fields, func(f http1.Field) bool { return http1.EqualFold(f.Name, l7.FieldRule) })
	}
	if w.route.cluster.Traffic.Unrouted || w.to.cluster.Service != w.route.cluster.Service {
		head.Fields.Add(bytesOf(l7.FieldRule), bytesOf(unroutedRule))
		return
	}
	if w.route.router.LimitsPaths() {
		for _, other := range w.route.router.OtherLimits(&w.asked, head.Readings, w.to.Action) {
			head.Fields.Add(bytesOf(l7.FieldRule), bytesOf(other.Name))
		}
	}
	if w.to.Action.RateLimit != nil {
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
