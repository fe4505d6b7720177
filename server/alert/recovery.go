package alert

import (
	"math"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/lifecycle"
)

const (
	// recoveryEvidence is what a recovery needs if it could only have started at one time. More possibilities need more.
	recoveryEvidence = 6
	// leastChances is the number of possibilities that a young problem counts as, because its rate is still uncertain.
	leastChances = 10
	// recentBadCalls is how many bad calls a recovery test remembers, so that it follows a rate that changes.
	recentBadCalls = 100
	// missedCalls is how many calls must fail to arrive before the traffic counts as stopped.
	missedCalls = 20
	// assumedRate is the usual share of bad calls if no baseline shows a higher one.
	assumedRate = 1.0 / 300
)

// A recoveryTest decides whether a share of bad calls is back to normal. Falling below the threshold of an alert doesn't
// show that, because a partial failure does so by chance. Both evaluations use it.
type recoveryTest struct {
	// Usual is the share of bad calls before the problem.
	Usual float64 `json:"usual"`
	// During holds the calls of the problem, and Run the ones since RunStart, which look normal.
	During   fraction `json:"during"`
	Run      fraction `json:"run,omitzero"`
	RunStart int64    `json:"run_start,omitempty"`
}

// add counts the next step.
func (r *recoveryTest) add(m *measure, p point) {
	if p.calls == 0 {
		return
	}
	if r.Run.calls == 0 {
		r.RunStart = p.start
	}

	r.Run = r.Run.plus(p.fraction)
	if r.Run.rate() >= m.threshold(r.Usual) || r.evidence(m) <= 0 {
		r.endRun()
	}
}

// endRun counts the current run as part of the problem.
func (r *recoveryTest) endRun() {
	r.During, r.Run, r.RunStart = r.During.plus(r.Run), fraction{}, 0

	if r.During.bad > recentBadCalls {
		r.During = fraction{recentBadCalls, r.During.calls * recentBadCalls / r.During.bad}
	}
}

// evidence compares the usual rate with the lowest one that the problem can have, because an alert fires when the rate
// happens to be high.
func (r *recoveryTest) evidence(m *measure) float64 {
	raised := m.raised(r.Usual, r.During.lowerBound())

	return r.Run.likelihood(r.Usual) - r.Run.likelihood(raised)
}

// proven reports whether the run shows the end of a problem that started at onset. Every step since then was a chance
// for a lucky run, unless this one starts with a change to the service.
func (r *recoveryTest) proven(m *measure, changes []*client.TimelineEvent, onset int64) bool {
	chances := leastChances + max(float64(r.RunStart-onset), 0)/trendStep.Seconds()
	if changedSince(changes, time.Unix(r.RunStart, 0).Add(-recoveryTime)) {
		chances = 1
	}

	return r.evidence(m) >= recoveryEvidence+math.Log(chances)
}

// recovered returns the verdict on a problem whose recovery is proven. The time that the proof took counts toward the
// hold time.
func (r *recoveryTest) recovered() lifecycle.Observation {
	return lifecycle.Observation{ClearSince: time.Unix(r.RunStart, 0).Add(stepLength)}
}

// changedSince reports whether a service's events include a later deploy, or a later change to its routing.
func changedSince(events []*client.TimelineEvent, since time.Time) bool {
	return slices.ContainsFunc(events, func(e *client.TimelineEvent) bool {
		return (reroutes(e) || deploys(e)) && !e.Time.Before(since)
	})
}

// A signal describes the bad calls behind a finding over seconds, and follows them through later surveys.
type signal struct {
	recoveryTest
	// Service is the key of the service in the call graph.
	Service string `json:"service,omitempty"`
	// A call is bad if it takes SlowerThan, or if Limited is set and a rate limit rejects it. With neither, failed calls are.
	SlowerThan time.Duration `json:"slower_than,omitempty"`
	Limited    bool          `json:"limited,omitempty"`
	// Instances lists the slow instances, and Raised is their share of slow calls. The list is empty if the finding is
	// about the whole service.
	Instances []catalog.InstanceKey `json:"instances,omitempty"`
	Raised    float64               `json:"raised"`
	// Counted is the end of the last step that was counted. The steps so far had Calls calls in Elapsed, and none in the
	// last Silence.
	Counted time.Time     `json:"counted,omitzero"`
	Calls   float64       `json:"calls,omitempty"`
	Elapsed time.Duration `json:"elapsed,omitempty"`
	Silence time.Duration `json:"silence,omitempty"`
}

// measure returns the increase that matters for a signal.
func (*signal) measure() *measure { return &measure{least: unusualShare, factor: 3} }

func (g *signal) share(s *sample) fraction {
	if g.Limited {
		return fractionOf(s.Limited, s.Calls())
	}

	return s.share(g.SlowerThan)
}

// newSignal completes the signal of a service's problem that showed in the steps r. It returns nil without bad calls.
func (in *inference) newSignal(g signal, s *service, r streak) *signal {
	g.Counted, g.Elapsed, g.Calls = in.now, TrafficWindow, g.share(s.inbound.sum(wholeWindow())).calls

	return g.start(s, g.share(s.inbound.sum(r.span())))
}

// start sets the rates of a signal, given the traffic in which its problem showed. It returns nil without bad calls.
func (g *signal) start(s *service, during fraction) *signal {
	if during.bad == 0 {
		return nil
	}

	// A baseline can include the problem itself, if that is as old as the service, or has grown slowly.
	usual := g.share(&s.usual.sample)
	distinct := during.evidenceOver(usual) >= baseEvidence && (g.SlowerThan == 0 || during.rate() >= g.measure().threshold(usual.rate()))

	g.Usual = assumedRate
	if during.rate() < warnShare || distinct && (usual.rate() < warnShare || g.SlowerThan > 0) {
		g.Usual = min(max(usual.lowerBound(), assumedRate), 0.9)
	}

	g.Service, g.During, g.Raised = s.key, during, g.measure().raised(g.Usual, (during.rate()+g.Usual)/2)

	return g
}

// slowInstanceSignal returns the signal of the instances that have far more than their share of the calls that took at least limit.
func slowInstanceSignal(s *service, limit time.Duration) *signal {
	_, all := split(s.attempts, limit)

	g := &signal{SlowerThan: limit}
	for key, attempts := range s.attempts {
		if slowShare(attempts.Latency, limit).rate() > all.rate() {
			g.Instances = append(g.Instances, key)
		}
	}
	affected, _ := split(s.attempts, limit, g.Instances...)

	return g.start(s, affected)
}

// verdict counts the steps since the last call, and judges the problem, which started at onset.
func (g *signal) verdict(in *inference, s *service, onset time.Time) lifecycle.Observation {
	g.count(s, in.now)
	steady := g.Counted.Sub(time.Unix(g.RunStart, 0)) >= recoveryTime // in heavy traffic, one good step would do

	switch {
	case len(g.Instances) > 0 && g.instancesRecovered(in, s):
		return lifecycle.Observation{}
	case len(g.Instances) == 0 && steady && g.proven(g.measure(), in.changes[s.key], onset.Unix()):
		return g.recovered()
	case g.stopped() && s.inbound.sum(wholeWindow()).received > 0: // pooled TCP sessions work, so no new ones are needed
		return lifecycle.Observation{}
	case g.stopped():
		return lifecycle.Observation{EndReason: client.EndNoTraffic}
	case g.Elapsed > flow.CountsKept: // the usual rate may only have been assumed
		return lifecycle.Observation{EndReason: client.EndUnconfirmed}
	case g.SlowerThan > 0: // unlike failures, a slowdown can be the new normal
		return lifecycle.Observation{Evidence: lifecycle.NoEvidence}
	default:
		return lifecycle.Observation{Evidence: lifecycle.Bad}
	}
}

// count adds the steps of a survey that are new.
func (g *signal) count(s *service, now time.Time) {
	if g.Counted.Before(now.Add(-TrafficWindow)) {
		g.Counted = now.Add(-TrafficWindow)
	}

	for i := steps - int(now.Sub(g.Counted)/stepLength); i < steps; i++ {
		step := point{start: g.Counted.Unix(), fraction: g.share(&s.inbound[i])}
		g.add(g.measure(), step)

		g.Counted, g.Elapsed, g.Calls = g.Counted.Add(stepLength), g.Elapsed+stepLength, g.Calls+step.calls
		if g.Silence += stepLength; step.calls > 0 {
			g.Silence = 0
		}
	}
}

// stopped reports whether the service has had no calls for too long to be chance.
func (g *signal) stopped() bool {
	expected := g.Calls * g.Silence.Seconds() / max(g.Elapsed.Seconds(), 1)

	return g.Silence >= TrafficWindow && expected >= missedCalls || g.Silence >= maxSilence*time.Second
}

// instancesRecovered reports whether the slow instances are fast again, or out of service. They need less evidence,
// because load balancers return to an instance only when it is fast.
func (g *signal) instancesRecovered(in *inference, s *service) bool {
	remaining := slices.DeleteFunc(slices.Clone(g.Instances), func(key catalog.InstanceKey) bool { return outOfService(in.state, key) })
	window, _ := split(s.attempts, g.SlowerThan, remaining...)
	recent, _ := split(s.recent, g.SlowerThan, remaining...)
	evidence := func(calls fraction) float64 { return calls.likelihood(g.Usual) - calls.likelihood(g.Raised) }

	return len(remaining) == 0 || max(evidence(window), evidence(recent)) >= pauseEvidence
}

// verdict judges a trend, given its curve and its service's events. The evidence is Bad unless it has ended.
func (t *trend) verdict(c curve, changes []*client.TimelineEvent, now int64) lifecycle.Observation {
	test := recoveryTest{Usual: t.usualRate()}
	for _, p := range c.after(t.onset) {
		test.add(t.measure, p)
	}

	silence := now - t.lastCall
	rerouted := slices.ContainsFunc(changes, func(e *client.TimelineEvent) bool {
		return reroutes(e) && e.Time.Unix() >= t.lastBad.start
	})

	switch {
	case now-t.lastBad.end >= 2*t.pause+10 && test.proven(t.measure, changes, t.onset):
		return test.recovered()
	case t.scope.node != "" && rerouted && silence > max(momentLength, 3*t.silence): // the instance no longer gets calls
		return lifecycle.Observation{ClearSince: time.Unix(t.lastCall, 0).Add(stepLength)}
	case silence > max(maxSilence, 3*t.silence):
		return lifecycle.Observation{EndReason: client.EndNoTraffic}
	case t.accepted(now):
		return lifecycle.Observation{EndReason: client.EndUnconfirmed}
	default:
		return lifecycle.Observation{Evidence: lifecycle.Bad}
	}
}
