package alert

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/diagnosis"
	"github.com/meshd/meshd/server/internal/lifecycle"
	"github.com/meshd/meshd/server/state"
)

// A signal describes the bad calls behind a finding, so that later traffic can be tested for a recovery. Falling below a threshold doesn't
// show one: a partial failure does so by chance, and a slow instance does so because load balancers avoid it.
type signal struct {
	// SlowerThan is the latency from which a call is bad. If it is zero, failed calls are bad.
	SlowerThan time.Duration `json:"slower_than,omitempty"`
	// Instances lists the affected instances. It is empty if the finding is about the whole service.
	Instances []catalog.InstanceKey `json:"instances,omitempty"`
	// Usual and Raised are the shares of bad calls before and during the problem.
	Usual  float64 `json:"usual"`
	Raised float64 `json:"raised"`
	// Evidence is the CUSUM of the traffic up to the time Counted.
	Evidence float64   `json:"evidence,omitempty"`
	Counted  time.Time `json:"counted,omitzero"`
}

// newSignal returns the signal of a service's problem, given the traffic in which it showed.
func newSignal(s *service, during fraction, slowerThan time.Duration, instances ...catalog.InstanceKey) *signal {
	g := &signal{SlowerThan: slowerThan, Instances: instances}

	usual := s.usual.share(slowerThan).rate()
	if slowerThan > 0 { // the baseline absorbs a few slow calls, even during an incident
		usual = min(usual, during.rate()/20)
	}
	g.Usual = min(max(usual, 0.001), 0.9)

	// An alert fires when the rate happens to be high, so the true one may be much lower.
	g.Raised = (during.rate() + g.Usual) / 2
	if g.Raised <= g.Usual {
		return nil
	}

	return g
}

// recovery returns the evidence that some traffic has the usual rate of bad calls. It is negative if the raised rate is more likely.
func (g *signal) recovery(calls fraction) float64 {
	return calls.likelihood(g.Usual) - calls.likelihood(g.Raised)
}

// held judges the active root causes that a scan no longer detects, and returns those that the lifecycle keeps active.
func (a *analyzer) held(detected []client.Alert, past *recollection, now time.Time) (verdicts map[string]lifecycle.Observation, all []finding) {
	missing := maps.Clone(past.alerts)
	for _, one := range detected {
		delete(missing, one.ID)
	}

	verdicts = map[string]lifecycle.Observation{}
	for _, id := range slices.Sorted(maps.Keys(missing)) {
		before := missing[id]
		if !before.Active || !before.Root || !subjectExists(a.latest.state, before.Alert) {
			continue
		}

		o := lifecycle.Observation{Evidence: a.verdict(before), Damping: dampingOf(before.Alert.Code)}
		if before.Trend != nil { // a trend ends only on evidence of a recovery, not by dipping below a threshold
			o.Damping = lifecycle.Undamped
		}

		if before.StaysActive(o, now) {
			verdicts[id], all = o, append(all, before.finding(o))
		}
	}

	return verdicts, all
}

// verdict decides whether a missing finding means that its problem is over. It advances the alert's signal.
func (a *analyzer) verdict(before pastAlert) lifecycle.Evidence {
	name, _ := catalog.ParseName(before.Alert.Service) // an invalid name has no trends
	_, examined := a.trends.trends[name]

	in := &a.latest
	s := in.graph.find(name)
	missed := func(s *service) bool { return slices.ContainsFunc(in.nodesOf(s), in.unheard) }

	switch {
	case before.Traffic && (in.survey.err != nil || missed(s) || slices.ContainsFunc(s.callers, func(e *edge) bool { return missed(e.from) })),
		before.Trend != nil && !examined,
		before.Signal != nil && !before.Signal.recovered(in, s):
		return lifecycle.NoEvidence
	default:
		return lifecycle.Good
	}
}

// unheard reports whether a node missed the survey, although it still has its lease.
func (in *inference) unheard(node string) bool {
	lease, ok := state.Leases.Get(in.state, node)
	return ok && !lease.Value.Lost && in.survey.silent(node)
}

func dampingOf(code string) lifecycle.Damping {
	switch code {
	case "errors": // with few calls, a steady error rate crosses the threshold again and again
		return lifecycle.Flapping
	case diagnosis.CodeNodeStale, string(catalog.ProblemProxyDown), "port_blocked", "network_slow", "limit_reached", codeProxyOverloaded:
		return lifecycle.Intermittent // each occurrence may be too short for a notification, and no trend covers these
	default:
		return lifecycle.Undamped
	}
}

// finding returns the stand-in for an alert that is held.
func (a pastAlert) finding(o lifecycle.Observation) finding {
	f := finding{Alert: a.Alert, explains: a.Explains, dueTo: a.DueTo, node: a.Node, trend: a.Trend, overdue: true}
	f.CausedBy, f.Path = "", ""
	f.lasting = a.Trend != nil || o.Evidence == lifecycle.Good // a dependency's stray errors must not become its cause

	if r := a.Occurrences; o.Damping == lifecycle.Intermittent && o.Evidence == lifecycle.Good && a.Evidence != lifecycle.Good {
		f.Summary = "intermittent: " + f.Summary
		f.Cause = fmt.Sprintf("this has happened %d times in %s", r.Count, r.Last.Sub(r.First).Round(time.Second))
		if a.Alert.Cause != "" {
			f.Cause += "; " + a.Alert.Cause
		}
	}

	if a.Signal != nil { // these would explain why the bad calls have stopped showing
		f.dueTo = append(slices.Clip(f.dueTo), is(serviceDown, f.Service))
		f.instances = a.Signal.Instances
		for _, key := range a.Signal.Instances {
			f.dueTo = append(f.dueTo, condition{instanceFails, f.Service, key.Node}, is(nodeDown, key.Node))
		}
	}

	return f
}

func subjectExists(s *state.Snapshot, a client.Alert) bool {
	if a.Node != "" {
		_, exists := state.Leases.Get(s, a.Node)
		return exists
	}

	if peer, _ := catalog.CutPeer(a.Service); peer != "" {
		_, exists := state.Peers.Get(s, peer)
		return exists
	}

	name, _ := catalog.ParseName(a.Service) // an invalid name isn't found
	_, exists := state.Services.Get(s, name)

	return exists
}

// recovered reports whether the calls to a service are good again or have stopped.
func (g *signal) recovered(in *inference, s *service) bool {
	if s.inbound.sum(wholeWindow()).share(g.SlowerThan).calls == 0 {
		return true
	}

	if len(g.Instances) > 0 { // they need less evidence, because load balancers return to an instance only when it is fast again
		g.Instances = slices.DeleteFunc(g.Instances, func(key catalog.InstanceKey) bool { return outOfService(in.state, key) })
		window, _ := split(s.attempts, g.SlowerThan, g.Instances...)
		recent, _ := split(s.recent, g.SlowerThan, g.Instances...)

		return len(g.Instances) == 0 || max(g.recovery(window), g.recovery(recent)) >= pauseEvidence
	}

	g.Counted = cmp.Or(g.Counted, in.now.Add(-TrafficWindow))
	elapsed := in.now.Sub(g.Counted).Truncate(stepLength)
	g.Counted = g.Counted.Add(elapsed)

	for i := max(steps-int(elapsed/stepLength), 0); i < steps; i++ {
		g.Evidence = max(g.Evidence+g.recovery(s.inbound[i].share(g.SlowerThan)), 0)
	}

	return g.Evidence >= recoveryEvidence
}

// slowInstanceSignal returns the signal of the instances that have far more than their share of the calls that took at least limit.
func slowInstanceSignal(s *service, limit time.Duration) *signal {
	_, all := split(s.attempts, limit)
	instances := slices.DeleteFunc(slices.Collect(maps.Keys(s.attempts)), func(key catalog.InstanceKey) bool {
		return slowShare(s.attempts[key].Latency, limit).rate() <= all.rate()
	})
	affected, _ := split(s.attempts, limit, instances...)

	return newSignal(s, affected, limit, instances...)
}
