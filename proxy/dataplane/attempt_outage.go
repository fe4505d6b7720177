package dataplane

import (
	"cmp"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/proxy/internal/delivery"
)

// A client's own connect timeout ends at the local proxy, so the proxy can't tell how patient the client is. By default, it lets only a
// few calls wait for an unreachable upstream, so that they can't use up the client's workers.
const (
	maxWaiters      = 2
	defaultPatience = 10 * time.Second
	// outagePoll is the average time between two checks of a waiting call.
	outagePoll = 250 * time.Millisecond
)

// waitSlots are an upstream's places for waiting calls. Each is a lease that holds the end of a wait, because a request doesn't report
// that it has connected until it has a response. It is safe for concurrent use.
type waitSlots [maxWaiters]atomic.Pointer[time.Time]

// take reports whether the lease has a slot, and claims a free one if necessary.
func (s *waitSlots) take(lease *time.Time, now time.Time) bool {
	for i := range s {
		if s[i].Load() == lease {
			return true
		}
	}

	for i := range s {
		holder := s[i].Load()
		if (holder == nil || passed(*holder, now)) && s[i].CompareAndSwap(holder, lease) {
			return true
		}
	}

	return false
}

func (s *waitSlots) release(lease *time.Time) {
	for i := range s {
		s[i].CompareAndSwap(lease, nil)
	}
}

func (s *waitSlots) inUse(now time.Time) bool {
	for i := range s {
		if holder := s[i].Load(); holder != nil && !passed(*holder, now) {
			return true
		}
	}

	return false
}

// outageWait is the state of a call whose connection attempt has timed out.
type outageWait struct {
	until    time.Time
	lease    time.Time // the initial value of until; other calls read it
	explicit bool      // until comes from timeouts.connect
	waiting  bool      // the call has run out of instances, and was allowed to wait
	shed     bool      // it got no slot, so it waits for only one connect timeout
	slow     bool      // the latest timeout was a slow proxy's, which needs no slot
	pausing  bool      // it is between two rounds of attempts

	// endpoint is the latest one that timed out in this round, or nil. It belongs to the destination to.
	endpoint *endpoint
	to       *destination
	began    time.Time
	cause    error

	reviewed *snapshot // the latest plan that followPlan has seen
	stranded bool      // the call can't follow that plan
	moved    bool      // it has left the route that it started with
}

// bounded reports whether the call's attempts must end by until. o may be nil.
func (o *outageWait) bounded() bool { return o != nil && (o.waiting || o.moved) }

// paused reports whether the call is between two rounds of attempts. o may be nil.
func (o *outageWait) paused() bool { return o != nil && o.pausing }

// noteMiss records an attempt that waiting might remedy.
func (w *routeState) noteMiss(o attemptOutcome) {
	w.firstAttempt = earlier(w.firstAttempt, o.began)

	if o.timeout == nil {
		return
	}

	if w.outage == nil {
		until := w.firstAttempt.Add(cmp.Or(w.to.patience, defaultPatience))
		w.outage = &outageWait{until: until, lease: until, explicit: w.to.patience > 0}
	}

	outage := w.outage
	outage.endpoint, outage.to = o.endpoint, w.to
	outage.began, outage.cause = o.began, o.timeout

	// A slow server would keep a direct client waiting too, so the wait for an outage hasn't started yet.
	outage.slow = !outage.explicit && o.endpoint.slow(o.timeout, o.began) && !o.endpoint.hung()
	if outage.slow {
		outage.shed, outage.until = false, earlier(w.now.Add(defaultPatience), w.firstAttempt.Add(delivery.Patience))
	}
}

// worthDialing reports whether a call that has instances left should try one. After a timeout, it skips the destinations whose
// instances have all just timed out for other calls.
func (w *routeState) worthDialing(o attemptOutcome) bool {
	switch {
	case w.outage.bounded() && passed(w.outage.until, w.now):
		return false
	case o.timeout == nil || w.outage.explicit || w.outage.waiting:
		return true
	}

	for len(w.to.endpoints) > 0 && !slices.ContainsFunc(w.to.endpoints, (*endpoint).responsive) {
		w.spent = append(w.spent, w.to.Target)
		if o.stayOnRoute || !w.decide() {
			return false
		}
	}

	return true
}

func (e *endpoint) responsive() bool { return !e.links.Attempts.Silent() }

// awaitOutage is next for a call that has run out of instances.
func (w *routeState) awaitOutage(o attemptOutcome, now time.Time) (action, time.Duration) {
	outage := w.outage

	switch {
	case outage == nil || outage.endpoint == nil || o.miss == missOther:
		return actionFail, 0
	case !outage.worthwhile(o, now):
		return outage.fail()
	case outage.explicit, outage.shed, outage.slow:
	case outage.endpoint.links.Attempts.ConnectedWithin(now.Sub(outage.began)): // only this call's packets were lost
		return w.startOver(o, now)
	case !w.route.waiters.take(&outage.lease, now):
		// One timeout may be an accident, and HTTP/2 requests can join an attempt just before it fails. So the call gets a whole
		// connect timeout of the silence.
		silence := min(now.Sub(w.firstAttempt), outage.endpoint.links.Attempts.SilentFor())

		outage.shed, outage.until = true, earlier(outage.lease, now.Add(outage.endpoint.setupAllowance()-silence))
		if passed(outage.until, now) {
			return outage.fail()
		}
	}

	outage.waiting, outage.pausing = true, true

	return outage.poll(now)
}

// resumeAfterOutage is next for a call that is between two rounds of attempts.
func (w *routeState) resumeAfterOutage(o attemptOutcome, now time.Time) (action, time.Duration) {
	switch _, ready := w.followPlan(o, now); {
	case ready:
		return actionTry, 0
	case !w.outage.worthwhile(o, now):
		return w.outage.fail()
	case w.outage.endpoint.links.Attempts.MayProbe():
		return w.startOver(o, now)
	default:
		return w.outage.poll(now)
	}
}

// startOver makes all instances available to the call again.
func (w *routeState) startOver(o attemptOutcome, now time.Time) (action, time.Duration) {
	w.outage.endpoint, w.outage.pausing = nil, false
	w.spent, w.now = w.spent[:0], now

	w.decide()
	if w.to.cluster.Denied != "" {
		return actionFail, 0
	}

	return w.awaitTrial(o, now)
}

// endOutage forgets a call's timeouts once it has connected or failed.
func (w *routeState) endOutage() {
	if w.outage != nil {
		w.route.waiters.release(&w.outage.lease)
		w.outage = nil
	}
}

// connectBy returns when an attempt to connect to e must end, or the zero time if the dialer's timeouts suffice.
func (w *routeState) connectBy(e *endpoint) time.Time {
	switch {
	case w.outage.bounded():
		return w.outage.until
	case w.to.patience > 0, e.responsive(), e.busy() && !e.hung():
		return time.Time{}
	case w.route.waiters.inUse(w.now), e.links.Attempts.HasProbe():
		return w.now.Add(e.setupAllowance()) // the waiting calls give a slow path or handshake more time
	default:
		return time.Time{}
	}
}

// setupAllowance returns one connect timeout, plus the round trips for TCP, TLS and a receipt.
func (e *endpoint) setupAllowance() time.Duration { return e.key.connect + 3*e.links.RoundTrip() }

func (o *outageWait) fail() (action, time.Duration) {
	if o.shed {
		o.to.telemetry.metrics.Unreachable.WithLabelValues(o.to.labels[:]...).Inc()
	}

	return actionFail, 0
}

// poll returns a random wait, so that calls that timed out together don't start over together.
func (o *outageWait) poll(now time.Time) (action, time.Duration) {
	return actionWait, min(outagePoll/2+rand.N(outagePoll), o.until.Sub(now)) //nolint:gosec // no secrecy needed
}

// worthwhile reports whether the call should keep waiting.
func (o *outageWait) worthwhile(call attemptOutcome, now time.Time) bool {
	if o.shed && o.endpoint.links.Attempts.ConnectedWithin(now.Sub(o.began)) { // the silence is over
		o.shed, o.until = false, o.lease
	}

	return !o.stranded && o.mayContinue(call, now)
}

// mayContinue reports whether the call is undelivered, and still has a client and time left.
func (o *outageWait) mayContinue(call attemptOutcome, now time.Time) bool {
	// A request fails just before its deadline, because the connection error says more than a timeout would.
	outOfTime := passed(o.until, now) || passed(call.deadline, now.Add(2*outagePoll))

	return !call.stayOnRoute && !call.clientLeft && !outOfTime
}
