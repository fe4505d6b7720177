package dataplane

import (
	"time"

	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/tracing"
)

// spanStage makes each attempt, or the delivery to the application, the parent of what follows.
type spanStage struct{ stageBase }

func (s *spanStage) forward() l7.Response {
	r, rec := s.r, s.r.trace.recorded
	if rec.attempts > 0 {
		if rec.enclosing.IsZero() {
			rec.enclosing = tracing.NewSpanID()
		}
		r.plane.telemetry.outbox.Add(r.attemptSpan())
	}
	rec.attempts++
	rec.id, rec.to, rec.began = tracing.NewSpanID(), r.routing.to, r.routing.now
	if !rec.signed {
		r.scratch = r.tracer.sampler.Inject(&r.ex.Request.Fields, r.scratch, &r.trace.Context, rec.id)
	}
	s.Response = s.pass()
	return s
}

// Close implements l7.Response.
func (s *spanStage) Close() {
	s.stageBase.Close()
	s.r.trace.recorded.ended = time.Now()
}
