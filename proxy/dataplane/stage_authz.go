package dataplane

import (
	"net/netip"
	"time"

	"github.com/meshd/meshd/proxy/callout"
	"github.com/meshd/meshd/proxy/l7"
)

// newAuthorizerGrace is how long after an authorizer is enabled requests wait for a plan with its instances. The agent doesn't
// request them any earlier.
const newAuthorizerGrace = 2 * time.Second

// Callout results, as they appear in metrics and spans.
const (
	resultAllowed     = "allowed"
	resultDenied      = "denied"
	resultOverLimit   = "over-limit"
	resultUnavailable = "unavailable"
)

// calloutStage is embedded in stages that query another server before forwarding. The query runs in Head, on the consumer's goroutine.
type calloutStage struct {
	stageBase
	changes callout.Changes // of the response
	head    l7.ResponseHead
}

func (s *calloutStage) forward() l7.Response {
	s.r.blocking = true
	response, _ := s.step.stage.(l7.Response) // the stage that embeds s
	return response
}

// headAfter implements Head for a stage that calls ask first.
func (s *calloutStage) headAfter(w l7.Waker, ask func() callout.Verdict) (*l7.ResponseHead, error) {
	if r := s.r; s.Response == nil {
		if w != nil {
			return nil, l7.ErrPending
		}
		verdict := ask()
		if err := r.checkAfterWait(verdict.Refusal); err != nil {
			return nil, err
		}
		verdict.Change(&r.ex.Request)
		s.changes, s.Response = verdict.Response, s.pass()
	}
	head, err := s.Response.Head(w)
	if err != nil || !final(head) || len(s.changes) == 0 {
		return head, err
	}
	s.head = *head
	s.head.Fields = s.changes.Apply(append(s.head.Fields[:0:0], head.Fields...))
	return &s.head, nil
}

// Close implements l7.Response.
func (s *calloutStage) Close() {
	s.stageBase.Close()
	s.changes, s.head = nil, l7.ResponseHead{}
}

// checkAfterWait is called after an inbound request has waited. It returns the error that ends the request, or nil to continue.
func (r *request) checkAfterWait(refusal *l7.Error) *l7.Error {
	r.routing.now = time.Now()
	r.mu.Lock()
	canceled := r.canceled
	r.mu.Unlock()
	switch {
	case canceled != l7.None:
		refusal = &l7.Error{Reason: canceled}
	case refusal == nil && passed(r.ex.Deadline, r.routing.now):
		refusal = &l7.Error{Reason: l7.Timeout, Err: errTooLate}
	case refusal == nil:
		return nil
	case refusal.Reason.Verbatim():
		r.subject.withdraw()
	}
	r.ex.Undelivered = true
	return refusal
}

// authzStage checks a request with the external authorizer. Decisions are never cached.
type authzStage struct{ calloutStage }

// Head implements l7.Response.
func (s *authzStage) Head(w l7.Waker) (*l7.ResponseHead, error) { return s.headAfter(w, s.ask) }

func (s *authzStage) ask() callout.Verdict {
	r, began := s.r, time.Now()
	z := r.in.admission.authorizer
	deadline := earlier(began.Add(z.timeout), r.ex.Deadline)
	z = z.known(r, deadline)
	verdict, err := z.check(r, deadline)
	r.authz.took, r.authz.result = time.Since(began), resultAllowed
	switch {
	case err != nil && r.isCanceled(): // checkAfterWait says why
		r.authz.result = ""
		return callout.Verdict{Refusal: &l7.Error{Reason: l7.AuthzUnavailable}}
	case err != nil && passed(r.ex.Deadline, time.Now()):
		r.authz.result = resultUnavailable
		verdict = callout.Verdict{Refusal: &l7.Error{Reason: l7.Timeout, Detail: "while waiting for the authorizer", Err: errTooLate}}
	case err != nil:
		r.authz.result = resultUnavailable
		verdict = callout.Verdict{Refusal: &l7.Error{Reason: l7.AuthzUnavailable, Detail: z.Where() + ": " + err.Error()}}
		z.warn(r, "authorizer is unavailable; failing requests with 503", err)
	case verdict.Refusal != nil:
		r.authz.result = resultDenied
	}
	z.duration.Observe(r.authz.took.Seconds())
	r.plane.telemetry.callouts.Authz.WithLabelValues(r.in.destination.String(), r.authz.result).Inc()
	return verdict
}

// known returns the authorizer of a newer plan if z is so new that its instances are still on their way.
func (z *authorizer) known(r *request, deadline time.Time) *authorizer {
	for z.unknown() {
		s := r.plane.plan.current()
		next := s.inbounds[r.conn.name].authorizer()
		if next == nil {
			break
		}
		if z = next; !z.unknown() {
			break
		}
		select {
		case <-s.replaced:
		case <-time.After(time.Until(earlier(deadline, z.since.Add(newAuthorizerGrace)))):
			return z
		}
	}
	return z
}

func (z *authorizer) check(r *request, deadline time.Time) (callout.Verdict, error) {
	check := callout.Check{
		Exchange: r.ex, Path: r.ex.Request.PolicyPath, HTTP2: r.version == v2, Context: z.context,
		Source: r.conn.source, Destination: r.in.Service, From: addrPort(r.conn.client()),
	}
	check.To, _ = netip.ParseAddrPort(r.in.Local) // a host outside the mesh has none
	body, err := check.Encode()
	if err == nil {
		body, err = z.call(r, callout.CheckMethod, body, deadline)
	}
	if err != nil {
		return callout.Verdict{}, err
	}
	return callout.ReadCheck(body)
}

// limitStage checks a request with the rate limit service. It fails open if the service doesn't respond.
type limitStage struct{ calloutStage }

// Head implements l7.Response.
func (s *limitStage) Head(w l7.Waker) (*l7.ResponseHead, error) { return s.headAfter(w, s.ask) }

func (s *limitStage) ask() (verdict callout.Verdict) {
	r, result := s.r, resultAllowed
	l := r.in.admission.limiter
	body, err := callout.EncodeRateLimit(l.spec, r.conn.source, &r.ex.Request)
	if err == nil {
		body, err = l.call(r, callout.RateLimitMethod, body, time.Now().Add(l.timeout))
	}
	if err == nil {
		verdict, err = callout.ReadRateLimit(body)
	}
	switch {
	case err != nil && r.isCanceled():
		return callout.Verdict{}
	case err != nil && r.plane.shutdown.ended.Load(): // a shutdown may cut the check's connection before the request's
		return callout.Verdict{Refusal: &l7.Error{Reason: l7.Draining}}
	case err != nil && passed(r.ex.Deadline, time.Now()):
		result = resultUnavailable
		verdict = callout.Verdict{Refusal: &l7.Error{Reason: l7.Timeout, Detail: "while waiting for the rate limit service", Err: errTooLate}}
	case err != nil:
		verdict, result = callout.Verdict{}, resultUnavailable
		l.warn(r, "rate limit service is unavailable; allowing requests without its limits", err)
	case verdict.Refusal != nil:
		result = resultOverLimit
	}
	r.plane.telemetry.callouts.RateLimit.WithLabelValues(r.in.destination.String(), result).Inc()
	return verdict
}
