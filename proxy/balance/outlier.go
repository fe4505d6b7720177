package balance

import (
	"errors"
	"math"
	"math/bits"
	"sync/atomic"
	"time"
)

const (
	// recentResponses is the number of responses used to judge an endpoint's current health.
	recentResponses = 16
	// recovery is how long an endpoint that failed repeatedly can't serve as a healthy baseline for others. After a shared outage,
	// endpoints don't all recover at the same moment.
	recovery = time.Second
	// significance is how unlikely a suspect's failures must be for an endpoint that is as good as the others: e^-20, or 2 in a billion.
	// If all endpoints fail half of their requests, five consecutive failures are routine.
	significance = 20
)

// The causes of ejections that are based on responses.
var (
	errAppRefuses    = errors.New("its application is not accepting connections")
	errFailedInARow  = errors.New("it failed several requests in a row while other instances succeeded")
	errHighErrorRate = errors.New("its error rate is much higher than the error rate of other instances")
	errNoResponses   = errors.New("its requests time out or are reset while other instances succeed")
)

// answers is the part of a State that records request outcomes. Times are in Unix nanoseconds.
type answers struct {
	succeeded   atomic.Int64  // when the last successful request began
	consecutive atomic.Int32  // failures
	recent      atomic.Uint32 // a leading 1, followed by one bit per recent response (set for a failure)
	runBegan    atomic.Int64  // the first of the failures in a row
	failed      atomic.Int64  // the last failure
	repeated    atomic.Int64  // the last failure that followed another
	window      window
	keys        failedKeys
}

func (a *answers) failing() bool { return a.consecutive.Load() > 1 }

func (a *answers) remember(now time.Time, failures uint32) {
	a.window.bucket(now.Unix()).Add(oneRequest + oneMark*uint64(failures))
	old := a.recent.Load()
	next := max(old, 1)<<1 | failures
	if next >= 2<<recentResponses {
		next = next&(1<<recentResponses-1) | 1<<recentResponses
	}
	if next != old {
		a.recent.Store(next)
	}
}

func (a *answers) succeed(o *Outcome) {
	a.remember(o.Now, 0)
	a.succeeded.Store(o.began())
	if a.consecutive.Load() != 0 {
		a.consecutive.Store(0)
	}
}

// fail returns the number of failures in a row, and the time of an earlier failure: the first of them, or else the one before.
func (a *answers) fail(now time.Time) (consecutive int, since int64) {
	a.remember(now, 1)
	before := a.failed.Swap(now.UnixNano())
	if consecutive = int(a.consecutive.Add(1)); consecutive == 1 {
		a.runBegan.Store(now.UnixNano())
		return consecutive, before
	}
	a.repeated.Store(now.UnixNano())
	return consecutive, a.runBegan.Load()
}

func (a *answers) forget() {
	a.consecutive.Store(0)
	a.recent.Store(0)
	a.window.clear()
	a.keys.forget()
}

// Report notes the outcome of an attempt at the candidate that Pick returned. Call it at most once for an attempt.
func (p *Pool) Report(index int, o Outcome) Change {
	i := p.sorted[index]
	s := p.state(i)
	switch {
	case o.Result == Refused:
		s.refused.Store(true)
		return s.unreachable(o.Now, errAppRefuses, p.cfg.Ejection)
	case s.Ejected():
		return p.probed(s, &o)
	case o.Result != NoAnswer && s.failures.Load() != 0:
		s.failures.Store(0)
	}
	// A single 429 says nothing about the endpoint's health or speed. A recheck always needs its result.
	if o.Result != Throttled || s.answers.consecutive.Load() > 0 || s.latency.bar.Load() != 0 {
		s.latency.observe(&o)
	}
	if o.Result == Success {
		s.answers.succeed(&o)
		return Change{}
	}
	return p.evaluate(i, &o)
}

// probed handles an outcome for an ejected endpoint. Requests that started before the ejection don't count.
func (p *Pool) probed(s *State, o *Outcome) Change {
	if o.began() < s.changed.Load() {
		return Change{}
	}
	reason, cause := s.Cause()
	if o.Result == Success || o.Result != NoAnswer && (reason == ConnectFailed || p.cfg.Ejection.Disabled) {
		return s.restore(o.Now)
	}

	change := s.eject(o.Now, reason, cause, p.cfg.Ejection)
	if change.Backoff > 0 {
		s.failedProbeKey.Store(o.Key)
	}

	return change
}

// evaluate notes a failure, and ejects the endpoint if it is clearly worse than the others of its tier.
func (p *Pool) evaluate(i int, o *Outcome) Change {
	s, cfg, t := p.state(i), p.cfg.Ejection, p.tierOf(i)
	consecutive, since := s.answers.fail(o.Now)
	requests, failures := s.answers.window.sum(o.Now.Unix())
	byRun := consecutive*o.failureWeight() >= cfg.Failures
	byRate := o.Result != Throttled && requests >= cfg.MinRequests && (requests-failures)*100 < requests*cfg.SuccessPercent
	if p.ids != nil {
		runSpans, windowSpans := s.answers.keys.add(o, consecutive)
		byRun, byRate = byRun && runSpans, byRate && windowSpans
	}
	if cfg.Disabled || !byRun && !byRate || !p.mayEject(t) {
		return Change{}
	}
	reason, cause := ConsecutiveFailures, errFailedInARow
	switch rate, known := p.failureRate(t, i, since, o); {
	case byRun && known >= min(cfg.Failures-1, recentResponses) && cfg.worse(consecutive, consecutive, rate):
	case byRate && cfg.worse(failures, requests, max(rate, .5/float64(known+1))): // a small sample without failures proves little
		reason, cause = SuccessRate, errHighErrorRate
	default:
		return Change{}
	}
	if o.Result == NoAnswer {
		cause = errNoResponses
	}
	p.ejecting.Lock()
	defer p.ejecting.Unlock()
	if !p.mayEject(t) {
		return Change{}
	}
	return s.eject(o.Now, reason, cause, cfg)
}

// failureWeight returns how many consecutive failures this outcome counts as. Requests avoid an endpoint with one already waiting, so timeouts
// happen sequentially, and five long ones would take too long.
func (o *Outcome) failureWeight() int {
	if o.Result != NoAnswer {
		return 1
	}
	return min(1+int(o.Latency/(200*time.Millisecond)), 3)
}

func (p *Pool) mayEject(t *tier) bool {
	all, inUse := t.far.end-t.near.start, p.inUse(t)
	return inUse > 1 && all-inUse < max(1, all*p.cfg.Ejection.MaxPercent/100)
}

// failureRate returns the failure rate of the other endpoints in a suspect's tier, and its sample size. It takes the worst of three
// views (the last ten seconds, the last few responses, and the current state), because a shared failure takes seconds to show in the
// first. The rate is 1 unless another endpoint has served a request that started after since.
func (p *Pool) failureRate(t *tier, suspect int, since int64, o *Outcome) (rate float64, known int) {
	var window, recent, present struct{ all, failed int }
	for i := t.near.start; i < t.far.end; i++ {
		if i == suspect || p.state(i).Ejected() {
			continue
		}
		a := &p.state(i).answers
		requests, failures := a.window.sum(o.Now.Unix())
		window.all, window.failed = window.all+requests, window.failed+failures
		last := max(a.recent.Load(), 1)
		recent.all, recent.failed = recent.all+bits.Len32(last)-1, recent.failed+bits.OnesCount32(last)-1
		if a.consecutive.Load() > 0 || requests > 0 && a.repeated.Load() > o.began()-int64(recovery) {
			present.all, present.failed = present.all+1, present.failed+1
		} else if a.succeeded.Load() >= since {
			present.all++
		}
	}
	if present.all == 0 {
		return 1, 0
	}
	for _, view := range [...]struct{ all, failed int }{window, recent, present} {
		rate = max(rate, float64(view.failed)/float64(max(view.all, 1)))
	}
	return rate, max(window.all, recent.all)
}

// worse reports whether the failures exceed the others' rate by the margin, and not by chance. The Chernoff bound on that chance
// is e^-(requests × the relative entropy of the two rates).
func (e Ejection) worse(failures, requests int, others float64) bool {
	own := float64(failures) / float64(requests)
	if own-others < float64(e.Margin)/100 {
		return false
	}
	surprise := float64(failures) * math.Log(own/others)
	if failures < requests {
		surprise += float64(requests-failures) * math.Log((1-own)/(1-others))
	}
	return surprise >= significance
}
