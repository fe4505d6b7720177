package dataplane

import (
	"time"

	"github.com/meshd/meshd/proxy/internal/link"
)

// A TCP client may have sent its data and closed, and would then never learn that its session failed. So a session keeps
// waiting while either proxy is merely slow or paused, as it would in a slow server's backlog.

func (e *endpoint) stalled() bool { return e.links.Attempts.Stalled() }

// timedOutWhileAlive reports whether an attempt that started at began timed out although other calls reached the endpoint.
func (e *endpoint) timedOutWhileAlive(err error, began time.Time) bool {
	return link.IsTimeout(err) && e.links.Attempts.ConnectedWithin(min(time.Since(began), e.links.SetupTimeout()))
}

// repeatAttempt is next for a session that ran out of time because of this proxy. That says nothing about the instance.
func (w *routeState) repeatAttempt(o attemptOutcome, now time.Time) (action, time.Duration) {
	explicit := w.outage != nil && !o.patient
	if o.clientLeft || explicit && passed(w.outage.until, now) {
		return actionFail, 0
	}

	if !explicit {
		w.forgetOutage()
	}

	w.tried = w.tried[:len(w.tried)-1]

	return actionTry, 0
}

// outlastStall is next for a session that has missed an instance while one of its destination's proxies is stalled. It tries
// the other instances as usual, but then starts over instead of failing.
func (w *routeState) outlastStall(o attemptOutcome, now time.Time) (action, time.Duration) {
	w.forgetOutage()

	if o.clientLeft {
		return actionFail, 0
	}

	moved, stranded := w.followPlanAfterWait(o, now)
	w.sawStall = true

	switch {
	case moved && len(w.refused) < len(w.to.endpoints):
		return actionTry, 0
	case !moved && w.tryNextInstance(o.miss, true):
		return w.awaitTrial(o, now)
	case stranded:
		return actionFail, 0
	}

	w.sawStall, w.spent = false, w.spent[:0]

	w.decide()
	if w.to.cluster.Denied != "" {
		return actionFail, 0
	}

	if now.Sub(o.began) < outagePoll { // it would otherwise spin
		return actionWait, outagePoll
	}

	return w.awaitTrial(o, now)
}

// followPlanAfterWait is followPlan without the time limit of an outage.
func (w *routeState) followPlanAfterWait(o attemptOutcome, now time.Time) (moved, stranded bool) {
	// Like an open session, the call outlives its upstream, for example if a batch job has sent its data and exited.
	if route := o.call.routeIn(o.plan); route == nil || route == w.route {
		return false, false
	}

	w.outage = &outageWait{}
	defer w.forgetOutage()

	moved, _ = w.followPlan(o, now)

	return moved, w.outage.stranded
}

// forgetOutage gives the call its full patience again, should its destination turn out to be unreachable later.
func (w *routeState) forgetOutage() {
	w.endOutage()
	w.firstAttempt = time.Time{}
}
