package dataplane

import (
	"errors"
	"math/rand/v2"
	"time"

	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/sock"
)

// maxPushback is the longest server pushback honored for a request without a deadline. Beyond it, the response goes to the client.
const maxPushback = 10 * time.Second

// Reasons that an attempt was or wasn't retried, as they appear in metrics and the access log.
const (
	retryUndelivered = "undelivered"
	retryByRule      = "rule"

	whyAttempts  = "attempts"
	whyBody      = "body-too-large"
	whyBudget    = "budget"
	whyDeadline  = "deadline"
	whyInstances = "no-instance-left"
	whyMethod    = "method"
	whyPushback  = "pushback"
	whyRetried   = "retried-below"
)

// retryStage retries a request that reached no application, and otherwise follows the destination's retry rule.
type retryStage struct {
	stageBase
	retryState
	body l7.Replay
}

type retryState struct {
	replaying bool // the request's body is retryStage.body
	delivered int  // attempts that may have reached an application
	continued bool // the client has received a 100 Continue
	pause     *pause

	held     *l7.ResponseHead // until the start of its body shows whether it is a failure
	hold     *hold            // set while waiting for a gRPC body
	first    []byte
	firstErr error
}

func (s *retryStage) forward() l7.Response {
	r := s.r
	r.routing.to.breaker.budget.Deposit(r.routing.now)
	r.covered = r.routing.to.Retries.Covers(&r.routing.asked)
	if r.ex.Body != nil && r.ex.Upgrade == "" { // an upgrade request's body is not read before the response
		s.body.Begin(r.ex.Body, r.ex.Request.Length)
		r.ex.Body, s.replaying = &s.body, true
		r.ex.Replay = &s.body
		r.ex.AwaitReady = r.routing.hasAlternative()
	}
	if r.routing.to.lastResort == nil { // otherwise, the request may have to wait; see resume
		s.Response = s.pass()
	}
	return s
}

// Head implements l7.Response.
func (s *retryStage) Head(w l7.Waker) (*l7.ResponseHead, error) {
	for {
		if err := s.resume(w); err != nil {
			return nil, err
		}
		head, err := s.outcome(w)
		if pending(err) {
			return nil, err
		}
		if err == nil && !final(head) {
			s.continued = s.continued || head.Status == 100
			return head, nil
		}
		if s.r.routing.inTrial() && s.r.try.retryableElsewhere() && s.retryBlocker(0) == "" {
			s.missedTrial(err == nil)
			continue
		}
		wait, again := s.decide()
		if !again {
			s.r.routing.endOutage()

			if s.replaying {
				s.body.Forget()
			}
			return head, err
		}
		s.abandon(err == nil)
		if wait > 0 {
			s.pause = s.r.pause(wait)
		}
	}
}

// resume waits as long as a backoff and routeState.next require, and then starts the next attempt, unless one is running.
func (s *retryStage) resume(w l7.Waker) error {
	r := s.r

	for s.Response == nil {
		if s.pause != nil {
			if err := s.pause.wait(w); err != nil {
				return err
			}

			s.pause.stop()
			s.pause = nil
		}

		switch next, wait := s.nextAction(missNone); next {
		case actionWait:
			s.pause = r.pause(wait)
		case actionFail:
			r.markParent()
			return &l7.Error{Reason: l7.ConnectFailed, Err: r.routing.outage.cause}
		default:
			if outage := r.routing.outage; outage != nil && outage.moved {
				r.refreshAfterMove()
			}

			if s.replaying && r.routing.inTrial() {
				r.ex.AwaitReady = true // keeps a large body available after a refusal
			}

			r.routing.now = time.Now()
			r.covered = r.routing.to.Retries.Covers(&r.routing.asked)
			s.Response = s.pass()
		}
	}

	return nil
}

// nextAction reports the request's latest attempt, or the end of a wait, to routeState.next.
func (s *retryStage) nextAction(how miss) (action, time.Duration) {
	r, try, now := s.r, &s.r.try, time.Now()
	outcome := attemptOutcome{
		call: r, miss: how, endpoint: try.endpoint, began: try.began, timeout: try.timeout, responded: try.far,
		plan: r.plane.plan.current(), deadline: r.times.first(), stayOnRoute: s.delivered > 0 || try.reason == l7.Overload,
	}

	if r.mirrored { // a copy never waits
		outcome.deadline = now
	} else if try.timeout != nil || r.routing.outage != nil {
		outcome.clientLeft = r.isCanceled() || r.conn.clientLeft(sock.ClosedByPeer)
	}

	return r.routing.next(outcome, now)
}

// missedTrial ends an attempt that a stopped instance didn't receive. That isn't counted as a retry.
func (s *retryStage) missedTrial(responded bool) {
	r := s.r
	retried := r.ex.Record.Retried

	s.abandon(responded)
	s.nextAction(r.try.miss())
	r.ex.Record.Retried, r.ex.Record.Endpoint = retried, ""

	if !r.routing.inTrial() {
		r.attempts = 0
	}
}

// outcome returns the attempt's head, but holds it back while the attempt may still turn out to be a failure.
func (s *retryStage) outcome(w l7.Waker) (*l7.ResponseHead, error) {
	if s.held == nil {
		head, err := s.Response.Head(w)
		if err != nil || !s.r.covered || !s.holds(head) {
			return head, err
		}
		s.held = head
		s.r.extend(s.r.times.first()) // per_try ends with the head
	}
	head := s.held
	switch part, err := s.firstPart(w); {
	case errors.Is(err, errHoldOver):
		s.held = nil
	case pending(err) || broken(err):
		return nil, err
	default:
		s.first, s.firstErr = part, err
	}
	return head, nil
}

// firstPart is Next for a head that is held.
func (s *retryStage) firstPart(w l7.Waker) ([]byte, error) {
	if !s.r.grpc {
		return s.Response.Next(l7.MaxReplay, w)
	}
	if s.hold == nil {
		switch part, err := s.Response.Next(l7.MaxReplay, l7.DontWait{}); {
		case !pending(err):
			return part, err
		case s.r.try.call.Blocking(): // gRPC-Web over HTTP/1, which has no status in trailers
			return nil, errHoldOver
		}
		s.hold = startHold()
	}
	return s.hold.next(s.Response, w)
}

// holds reports whether to hold a head back. It excludes HTTP streams, and clients that are still sending and may be waiting for the head.
func (s *retryStage) holds(head *l7.ResponseHead) bool {
	r := s.r
	switch rule := &r.routing.to.Retries; {
	case head.Status < 200 || head.NoBody || r.try.failed() || s.replaying && !s.body.Complete():
		return false
	case r.grpc:
		return rule.AnyGRPC()
	default:
		return head.Length > 0 && (rule.Reset || rule.OnStatus(l7.UpstreamReset.Status()))
	}
}

// decide reports whether to retry the finished attempt, and after what delay.
func (s *retryStage) decide() (wait time.Duration, again bool) {
	r := s.r
	if !r.try.failed() {
		return 0, false
	}
	r.routing.now = time.Now()
	cause := retryUndelivered
	switch {
	case r.try.retryableElsewhere():
		wait, r.why = s.tryNextInstance()
	case r.try.matches(&r.routing.to.Retries):
		cause = retryByRule
		wait, r.why = s.byRule()
	default:
		cause = ""
	}
	if cause != "" && r.why == "" {
		r.routing.count(r.plane.telemetry.traffic.Retries, cause)
		return wait, true
	}
	if r.why != "" {
		r.routing.count(r.plane.telemetry.traffic.NotRetried, r.why)
	}
	// The budget would limit nothing if callers further up retried what it rejected.
	if r.try.retried || s.delivered > 1 || r.why == whyBudget || r.why == whyPushback || r.why == whyInstances {
		r.markParent()
	}
	return 0, false
}

// retryBlocker returns why no retry of any kind can begin after a wait, or "".
func (s *retryStage) retryBlocker(wait time.Duration) string {
	switch {
	case passed(s.r.times.first(), s.r.routing.now.Add(wait)):
		return whyDeadline
	case s.replaying && !s.body.Hold():
		return whyBody
	default:
		return ""
	}
}

// tryNextInstance decides whether to retry a request that reached no application. It created no load, so it needs neither backoff nor budget,
// unless it was rejected for overload.
func (s *retryStage) tryNextInstance() (wait time.Duration, why string) {
	w, try := &s.r.routing, &s.r.try
	if why := s.retryBlocker(0); why != "" {
		return 0, why
	}

	if try.reason == l7.Overload && !w.to.breaker.mayRetry(w.now) {
		return 0, whyBudget
	}

	next, wait := s.nextAction(try.miss())
	if next == actionFail {
		return 0, whyInstances
	}

	return wait, ""
}

// byRule decides whether to retry a failure that matches the rule.
func (s *retryStage) byRule() (wait time.Duration, why string) {
	r := s.r
	rule := &r.routing.to.Retries
	s.delivered++
	r.routing.endOutage()
	wait = backoff(rule.Backoff, s.delivered)
	if r.try.pushedBack {
		wait = r.try.pushback
	}
	switch {
	case s.delivered >= rule.Attempts:
		return 0, whyAttempts
	case !r.covered:
		return 0, whyMethod
	case r.try.retried:
		return 0, whyRetried
	case r.try.pushedBack && (wait < 0 || wait > maxPushback && earlier(r.times.own, r.times.answer).IsZero()): // max_stream doesn't say how long the client will wait
		return 0, whyPushback
	}
	if why = s.retryBlocker(wait); why == "" && !r.routing.to.breaker.mayRetry(r.routing.now) {
		why = whyBudget
	}
	return wait, why
}

// backoff returns a random wait before the n-th retry, in the upper half of a limit that doubles each time.
func backoff(bounds traffic.Range, n int) time.Duration {
	limit := bounds.Min
	for ; n > 1 && limit < bounds.Max; n-- {
		limit *= 2
	}
	limit = min(limit, bounds.Max)
	return limit - rand.N(max(limit/2, 1)) //nolint:gosec // no secrecy needed
}

// abandon ends an attempt that another replaces.
func (s *retryStage) abandon(answered bool) {
	for n := 0; answered && n < 4; n++ { // if the whole response has arrived, its connection can be reused
		_, err := s.Response.Next(l7.MaxReplay, l7.DontWait{})
		answered = err == nil
	}
	s.stageBase.Close()
	s.hold.stop()
	s.held, s.hold, s.first, s.firstErr = nil, nil, nil, nil
	if s.continued { // some clients mistake a second 100 for the final response
		s.r.ex.ExpectContinue = false
	}
	if s.replaying {
		s.body.Rewind()
	}
	s.r.ex.Record.Retried = true
}

// Next implements l7.Body.
func (s *retryStage) Next(limit int, w l7.Waker) ([]byte, error) {
	if s.held == nil {
		return s.Response.Next(limit, w)
	}
	part := s.first[:min(len(s.first), limit)]
	if s.first = s.first[len(part):]; len(s.first) > 0 {
		return part, nil
	}
	s.held = nil
	return part, s.firstErr
}

// Close implements l7.Response.
func (s *retryStage) Close() {
	s.r.routing.endOutage()
	s.pause.stop()
	s.hold.stop()
	s.stageBase.Close()
	if s.replaying {
		s.body.End()
	}
	s.retryState = retryState{}
}
