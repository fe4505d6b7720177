package dataplane

import (
	"slices"
	"time"
)

// maxRefusals limits how many instances may reject one request or session. Limits.Attempts limits the expensive rejections: a failed
// connection takes time, and an application that died during a request may have been crashed by it.
const maxRefusals = 8

// A miss is the way in which a call failed to reach an instance's application.
type miss uint8

const (
	missNone        miss = iota // the call is starting, or has finished a wait
	missRefused                 // the instance's proxy said so, which is cheap
	missUnreachable             // no connection to the instance's proxy could be made
	missOther
)

// attemptOutcome is what a TCP session or a request reports to routeState.next.
type attemptOutcome struct {
	miss miss
	// These describe the attempt, unless miss is missNone.
	endpoint  *endpoint
	began     time.Time
	timeout   error // set if connecting has timed out
	responded bool  // the instance's proxy has refused the call, and counted it

	// These limit what may follow.
	call        movableCall
	plan        *snapshot
	deadline    time.Time // zero means none
	stayOnRoute bool      // the call may neither fail over nor start over
	clientLeft  bool      // no client is waiting for a response
}

// An action is what a call does next.
type action uint8

const (
	actionTry  action = iota // pick an instance, and connect by routeState.connectBy
	actionWait               // report missNone after the returned duration
	actionFail               // with the last attempt's error
)

// next decides what a call does when it starts, has missed an instance, or has waited. A request carries out the result. For a
// TCP session, package delivery has the last word on waiting and failing.
func (w *routeState) next(o attemptOutcome, now time.Time) (_ action, wait time.Duration) {
	switch {
	case o.miss == missNone && w.outage.paused():
		return w.resumeAfterOutage(o, now)
	case o.miss == missNone:
		return w.awaitTrial(o, now)
	case w.inTrial():
		w.continueTrial(o.responded)
		return actionTry, 0
	}

	w.now = now
	w.noteMiss(o)

	switch moved, ready := w.followPlan(o, now); {
	case ready:
		return actionTry, 0
	case moved:
		return w.awaitOutage(o, now)
	}

	if w.tryNextInstance(o.miss, !o.stayOnRoute) && w.worthDialing(o) {
		return w.awaitTrial(o, now)
	}

	return w.awaitOutage(o, now)
}

// lastChance reports whether the call has no other instance than the one that was just picked.
func (w *routeState) lastChance() bool {
	return len(w.refused)+1 >= min(len(w.to.endpoints), maxRefusals) && len(w.spent)+1 >= len(w.route.targets)
}

// tryNextInstance records that the last instance didn't receive the request, and reports whether another can be picked. A destination whose
// instances all reject it is treated as empty, so if mayLeave is set, the route is evaluated again without it.
func (w *routeState) tryNextInstance(how miss, mayLeave bool) bool {
	w.refused = append(w.refused, w.tried[len(w.tried)-1])
	if how != missRefused {
		w.costly++
	}
	if len(w.refused) < min(len(w.to.endpoints), maxRefusals) && w.costly < w.to.attempts {
		return true
	}
	w.spent = append(w.spent, w.to.Target)
	// When many hosts fail at once, a request with nowhere else to go keeps looking for a survivor. Once all are ejected, it fails fast again.
	return mayLeave && w.decide() || how == missUnreachable && len(w.refused) < maxRefusals && w.mayHaveSurvivor()
}

// mayHaveSurvivor reports whether an instance is left that isn't known to be failing.
func (w *routeState) mayHaveSurvivor() bool {
	for i, e := range w.to.endpoints {
		if !slices.Contains(w.refused, i) && !e.state.Ejected() {
			return true
		}
	}
	return false
}
