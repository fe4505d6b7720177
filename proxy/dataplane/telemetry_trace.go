package dataplane

import (
	"slices"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/tracing"
)

// tracer is the tracing of one plan.
type tracer struct {
	proxy.Tracing
	sampler *tracing.Sampler
	routes  map[intentions.Key]*ruleRoutes
}

// ruleRoutes has the template of each rule of an intention.
type ruleRoutes struct {
	of     *tracing.Sampler // stands for the plan, without keeping it in memory
	key    intentions.Key
	routes []template
}

// recentCall is what a connection remembers of its last request, to save the next one two lookups.
type recentCall struct {
	series tracing.Recent
	rules  atomic.Pointer[ruleRoutes]
}

// compileTracer returns nil if tracing is off.
func compileTracer(cfg proxy.Config) *tracer {
	if cfg.Tracing == nil {
		return nil
	}
	t := &tracer{Tracing: *cfg.Tracing, sampler: tracing.NewSampler(*cfg.Tracing), routes: map[intentions.Key]*ruleRoutes{}}
	for _, policy := range cfg.Policies {
		for _, intention := range policy.Intentions {
			if key, err := intention.Key(); err == nil && len(intention.Rules) > 0 {
				rules := &ruleRoutes{of: t.sampler, key: key.In(cfg.TrustDomain)}
				for _, rule := range intention.Rules {
					rules.routes = append(rules.routes, template{rule.Path, rule.PathPrefix})
				}
				t.routes[rules.key] = rules
			}
		}
	}
	return t
}

func newOutbox(cfg Config) *tracing.Outbox {
	o := tracing.NewOutbox(cfg.Deliver)
	cfg.Registerer.MustRegister(prometheus.NewCounterFunc(prometheus.CounterOpts{
		Name: "mesh_spans_dropped_total", Help: "Spans skipped or dropped because the agent or the collector did not accept them.",
	}, func() float64 { return float64(o.Dropped()) }))
	return o
}

// trace is a request's tracing state. It is valid while progress.tracer is not nil.
type trace struct {
	tracing.Context
	ex       *l7.Exchange // unlike the request's, valid until the request is recorded
	recorded *recording   // nil if it is not
}

// recording is the state of a request that is being traced.
type recording struct {
	signed bool // a signature covers the trace headers, so they must not change
	state  string
	id     tracing.SpanID // that was passed on last
	// enclosing is the span above those of the attempts. It exists from the second attempt on.
	enclosing    tracing.SpanID
	attempts     int
	delivered    bool         // by any of them
	to           *destination // of the latest attempt, as are the times
	began, ended time.Time
}

// beginTrace decides whether a request is recorded. If not, its head stays as it is.
func (r *request) beginTrace(t *tracer) {
	fields := &r.ex.Request.Fields
	r.tracer, r.trace.ex, r.trace.Context = t, r.ex, t.sampler.Extract(*fields)
	id, sampled := t.sampler.Sample(&r.trace.Context, r.conn.direction == flow.Outbound)
	if sampled && r.plane.telemetry.outbox.Admit() {
		signed := r.ex.Request.Signs(tracing.IsHeader)
		if signed {
			fields = new(slices.Clone(*fields))
		}
		r.trace.recorded = &recording{signed: signed, state: t.sampler.Join(fields, &r.trace.Context, id)}
		r.needs |= withSpans
	}
}

// endTrace measures a finished request and creates its remaining spans. It returns the span for the whole request, if any.
func (r *request) endTrace(of *l7.Record) (kept *tracing.Span) {
	t, outbox, rec := r.tracer, r.plane.telemetry.outbox, r.trace.recorded
	end := ending{status: of.Status, code: r.status, reason: of.Reason}
	if r.try.far && end.reason == l7.None {
		end.reason = r.try.reason
	}
	if t.Metrics && !r.mirrored {
		var call tracing.Call
		r.describeCall(&call, end)
		outbox.Observe(&r.conn.recent.series, &call, end.served(), of.Duration)
	}
	if rec != nil || end.alwaysTraced() && outbox.AdmitFailure(r.localService(), time.Now(), t.FailuresPerSecond) {
		if r.trace.Trace.IsZero() {
			r.trace.Trace = tracing.NewTraceID()
		}
		if rec != nil && rec.attempts > 1 {
			outbox.Add(r.attemptSpan())
		}
		if span := r.requestSpan(of, end); outbox.Add(span) {
			kept = span
		}
	}
	r.trace.ex, r.trace.recorded = nil, nil
	return kept
}

// traceID returns the trace of a request, sampled or not; "" if there is none, or no request.
func (r *request) traceID() string {
	if r == nil || r.tracer == nil || r.trace.Trace.IsZero() {
		return ""
	}
	return r.trace.Trace.String()
}
