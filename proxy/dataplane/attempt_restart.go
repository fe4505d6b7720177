package dataplane

import (
	"slices"
	"sync"
	"time"

	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/balance"
)

// A restarted application accepts connections before its health reaches the callers. So a call to a destination without endpoints tries
// the instances in proxy.Cluster.LastResort. If they refuse it, it fails as if they didn't exist.

const (
	// trialInterval is the time between two trials, for each instance that refused the last one.
	trialInterval = 20 * time.Millisecond
	// trialGrace is how long calls wait for a trial to be refused. They can't wait for it to succeed, because it may be a long poll.
	trialGrace = 250 * time.Millisecond
	// trialPoll is how often a waiting call checks on a trial.
	trialPoll = 5 * time.Millisecond
	// trialBackoff is how long calls fail without a trial after a slow failure, such as a connect timeout.
	trialBackoff = 5 * time.Second
	// slowTrial is the duration from which a failure to reach a proxy is slow.
	slowTrial = 900 * time.Millisecond
)

// lastResort holds the stopped instances of a destination that has no others. It lets one call at a time try them, and the calls that
// arrived before that trial share its failure. It is safe for concurrent use.
type lastResort struct {
	to *destination

	mu           sync.Mutex
	open         bool      // no call has been refused since the latest trial started
	next         time.Time // when the next trial may start or, if open, when all calls may proceed
	refusedUntil time.Time // calls that arrived before this fail
}

// admit reports whether a call may try the instances. If wait is positive, the call must ask again after that time.
func (l *lastResort) admit(arrived time.Time) (wait time.Duration, admitted bool) {
	l.mu.Lock()
	defer l.mu.Unlock()

	now := time.Now()

	switch {
	case arrived.Before(l.refusedUntil):
		return 0, false
	case now.Before(l.next):
		return min(l.next.Sub(now), trialPoll), false
	case !l.open:
		l.open = true
		l.next = now.Add(trialGrace)
	}

	return 0, true
}

// refused records that a call that was admitted at start reached none of the instances that it tried.
func (l *lastResort) refused(start time.Time, tried int, slow bool) {
	l.mu.Lock()
	defer l.mu.Unlock()

	until := start
	if slow {
		until = time.Now().Add(trialBackoff)
	}

	if until.Before(l.refusedUntil) {
		return
	}

	l.open = false
	l.refusedUntil = until
	l.next = start.Add(time.Duration(tried) * trialInterval)
}

// addLastResort gives a destination without endpoints its stopped instances, if it has any. key identifies its balancer.
func (c *compiler) addLastResort(d *destination, key balancerKey) {
	if len(d.endpoints) > 0 || len(d.cluster.LastResort) == 0 || d.cluster.Denied != "" {
		return
	}

	key.lastResort = true
	stopped := *d.cluster
	// The route is compiled only for the protocols of the cluster and its regular endpoints.
	stopped.Endpoints = slices.DeleteFunc(slices.Clone(stopped.LastResort), func(e proxy.Endpoint) bool { return e.Protocol != "" })

	b := c.balancer(&stopped, key)
	if len(b.endpoints) > 0 {
		to := &destination{Choice: d.Choice, balancer: b, cluster: d.cluster, subset: d.subset, idle: d.idle, patience: d.patience}
		d.lastResort = &lastResort{to: to}
	}
}

// lastResortKey returns the key of a stopped instance's state. It is separate so that an ejection ends with the application's process.
func lastResortKey(key balance.Key) balance.Key {
	key.Cluster += " last resort"
	return key
}

// restartTrial is the state of a call whose destination has a lastResort.
type restartTrial struct {
	home      *destination // the destination without endpoints; nil unless the call is trying the stopped instances
	start     time.Time
	responded bool // a destination's proxy has refused the call, and counted it
}

func (w *routeState) inTrial() bool { return w.trial != nil && w.trial.home != nil }

// awaitTrial is next for a call that is about to pick an instance. It points the call at its destination's stopped instances, if it
// may try them.
func (w *routeState) awaitTrial(o attemptOutcome, now time.Time) (action, time.Duration) {
	// A request fails just before its deadline, because the lack of instances says more than a timeout would.
	if w.to.lastResort == nil || w.trial != nil || passed(o.deadline, now.Add(trialInterval)) {
		return actionTry, 0
	}

	wait, admitted := w.to.lastResort.admit(w.now)
	if wait > 0 {
		return actionWait, wait
	}

	if admitted {
		w.trial = &restartTrial{home: w.to, start: now}
		w.to = w.to.lastResort.to
	}

	return actionTry, 0
}

// continueTrial records that a stopped instance didn't receive the call. If no other is left, it points the call back at the destination
// without endpoints.
func (w *routeState) continueTrial(responded bool) {
	trial := w.trial
	trial.responded = trial.responded || responded
	w.refused = append(w.refused, w.tried[len(w.tried)-1])

	slow := !responded && time.Since(trial.start) >= slowTrial
	if !slow && len(w.refused) < min(len(w.to.endpoints), maxRefusals) {
		return
	}

	trial.home.lastResort.refused(trial.start, len(w.refused), slow)
	w.to, trial.home = trial.home, nil
	w.tried, w.refused = w.tried[:0], w.refused[:0]
}
