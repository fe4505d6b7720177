package alert

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/diagnosis"
	"github.com/meshd/meshd/server/internal/lifecycle"
	"github.com/meshd/meshd/server/state"
)

// mildTime is how long the share of failed calls must stay below failShare before a failure becomes a warning.
const mildTime = 5 * time.Minute

// missingAlerts holds the verdicts on the active alerts that a scan no longer detects.
type missingAlerts struct {
	verdicts map[string]lifecycle.Observation
	// roots holds stand-ins for the root causes that stay active, and symptoms the alerts that do if their cause does.
	roots    []finding
	symptoms []client.Alert
}

// judgeMissing decides which of the active alerts that aren't among the detected ones have ended.
func (a *analyzer) judgeMissing(detected []client.Alert, findings []finding, past *recollection, now time.Time) missingAlerts {
	listed, explanations := map[string]bool{}, map[string]string{}
	for _, one := range detected {
		listed[one.ID] = true
	}
	for i := range findings {
		explanations[findings[i].ID] = findings[i].Cause
	}

	missing := missingAlerts{verdicts: map[string]lifecycle.Observation{}}

	for _, id := range slices.Sorted(maps.Keys(past.alerts)) {
		before := past.alerts[id]
		if !before.Active || listed[id] || !subjectExists(a.latest.state, before.Alert) {
			continue
		}
		if before.Signal != nil { // a finding below the threshold has current figures
			before.Alert.Cause = cmp.Or(explanations[id], before.Alert.Cause)
		}

		o := a.verdict(before)
		root := before.Root || before.Independent && !listed[before.Alert.CausedBy]
		if root && before.Trend == nil { // a trend allows for the pauses of its problem by itself
			o.Damping = dampingOf(before.Alert.Code)
		}

		switch stays := before.StaysActive(o, now); {
		case stays && root:
			missing.roots = append(missing.roots, before.finding(o))
		case stays && (before.Signal != nil || before.Alert.Code == codeStalled):
			missing.symptoms = append(missing.symptoms, before.Alert)
		case root && o.Evidence == lifecycle.NoEvidence:
			o.EndReason = client.EndUnconfirmed
		}
		missing.verdicts[id] = o
	}

	return missing
}

// withSymptoms adds the missing symptoms whose cause is still a root cause. The others end with their cause.
func (m missingAlerts) withSymptoms(alerts []client.Alert) []client.Alert {
	causeOf := map[string]string{}
	for _, one := range alerts {
		causeOf[one.ID] = cmp.Or(one.CausedBy, one.ID)
	}

	for _, one := range m.symptoms {
		if one.CausedBy = causeOf[one.CausedBy]; one.CausedBy != "" && causeOf[one.ID] == "" {
			alerts = append(alerts, one)
		}
	}

	return alerts
}

// ending returns the observation that ends an alert. A symptom isn't fixed unless its cause is.
func (m missingAlerts) ending(one client.Alert) lifecycle.Observation {
	own := m.verdicts[one.ID]

	return lifecycle.Observation{EndReason: cmp.Or(own.EndReason, m.verdicts[one.CausedBy].EndReason), ClearSince: own.ClearSince}
}

// verdict decides whether a missing finding means that its problem is over. It advances the alert's signal.
func (a *analyzer) verdict(before pastAlert) lifecycle.Observation {
	name, _ := catalog.ParseName(before.Alert.Service) // an invalid name has no trends
	_, examined := a.trends.trends[name]

	in := &a.latest
	s := in.graph.find(name)
	if before.Signal != nil { // the alert about a peer mesh's service has another name
		s = cmp.Or(in.graph.byName[before.Signal.Service], s)
	}
	missed := func(s *service) bool { return slices.ContainsFunc(in.nodesOf(s), in.unheard) }

	switch {
	case before.Traffic && (in.survey.err != nil || missed(s) || slices.ContainsFunc(s.callers, func(e *edge) bool { return missed(e.from) })),
		before.Trend != nil && !examined:
		return lifecycle.Observation{Evidence: lifecycle.NoEvidence}
	case before.Signal != nil:
		return before.Signal.verdict(in, s, before.Alert.Since)
	case before.Trend != nil:
		return a.trends.endings[trendKey{name, before.Trend.Measure}]
	case len(before.Calls) > 0:
		return in.callsVerdict(before)
	case before.Alert.Code == "denied" && !in.hasDenials(before.Alert): // with denials on record, they would now be allowed
		return lifecycle.Observation{EndReason: client.EndNoTraffic}
	default:
		return lifecycle.Observation{}
	}
}

// callsVerdict judges a problem that shows only while there are calls. It is fixed if one has succeeded since it last showed.
func (in *inference) callsVerdict(before pastAlert) lifecycle.Observation {
	age := in.now.Sub(before.Occurrences.Last)
	recent := wholeWindow()[:min(max(int((age+stepLength/2)/stepLength), 1), confirmSteps)]

	var calls sample
	for _, e := range in.graph.edges {
		if slices.Contains(before.Calls, e.key()) {
			calls.add(e.seen.sum(recent))
		}
	}

	failed := calls.failed() + calls.ClientErrors // canceled gRPC calls count as 4xx
	succeeded := calls.Calls() > failed || calls.received > 0

	switch {
	case before.Alert.Code == codeStalled && age < TrafficWindow && (failed > 0 || !succeeded):
		// A restart fails the stuck requests, and so do callers that give up. Only later calls show which it was.
		return lifecycle.Observation{Evidence: lifecycle.NoEvidence}
	case succeeded:
		return lifecycle.Observation{}
	case failed > 0:
		return lifecycle.Observation{EndReason: client.EndUnconfirmed}
	default:
		return lifecycle.Observation{EndReason: client.EndNoTraffic}
	}
}

// staysFailure reports whether a failure keeps its severity, given its current finding, and records its course in next. A dip to a
// warning isn't a recovery, but a receiver of only failures would be told so. A lasting drop must count, or the next outage would
// page no one.
func (a pastAlert) staysFailure(next *memo, f *finding, now time.Time) bool {
	if !a.Active || a.Signal == nil && a.Trend == nil || a.Alert.Severity != client.FactFail {
		return false
	}

	succeeded := fraction{f.failed.calls - f.failed.bad, f.failed.calls}
	mild := f.failed.calls > 0 && succeeded.evidenceAgainst(1-failShare) >= failEvidence

	if mild || f.failed.rate() < failShare { // a finding that is missing, or has few calls, doesn't restart the wait
		next.MildSince = a.MildSince
	}
	if mild {
		next.MildSince = cmp.Or(next.MildSince, now.UTC())
	}

	return !mild || now.Sub(next.MildSince) < mildTime
}

// hasDenials reports whether the hosts still have records of the calls that an alert is about.
func (in *inference) hasDenials(a client.Alert) bool {
	return slices.ContainsFunc(in.survey.denials, func(r flow.Record) bool {
		call := client.Alert{Code: a.Code, Source: serviceKey(r.Source, in.trustDomain), Service: serviceKey(r.Destination, in.trustDomain)}
		return r.Verdict == flow.Denied && identified(call).ID == a.ID
	})
}

// unheard reports whether a node missed the survey, although it still has its lease.
func (in *inference) unheard(node string) bool {
	lease, ok := state.Leases.Get(in.state, node)
	return ok && !lease.Value.Lost && in.survey.silent(node)
}

func dampingOf(code string) lifecycle.Damping {
	switch code {
	case "errors": // bursts with clean pauses between them, until a trend finds the pattern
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
	f.lasting = a.Trend != nil || o.Evidence != lifecycle.NoEvidence // a dependency's stray errors must not become its cause

	if r := a.Occurrences; o.Damping == lifecycle.Intermittent && o.Evidence == lifecycle.Good && a.Evidence != lifecycle.Good {
		f.Cause = fmt.Sprintf("intermittent: this has happened %d times in %s", r.Count, r.Last.Sub(r.First).Round(time.Second))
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
