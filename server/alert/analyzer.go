package alert

import (
	"context"
	"iter"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

// recoveryTime is how long a symptom may outlast its cause before it counts as a problem of its own.
const recoveryTime = 15 * time.Second

// Mesh is an analyzer's access to the mesh. Every field is required.
type Mesh struct {
	TrustDomain string
	State       func() *state.Snapshot
	Hosts       func() Hosts
	// Events returns the matching events, newest first.
	Events func(matches func(*client.TimelineEvent) bool) []client.TimelineEvent
	// Used yields the source and destination of the calls that were served since a time.
	Used func(since time.Time) iter.Seq2[spiffe.ID, spiffe.ID]
}

// Analyze returns a Source that finds problems in the mesh's state and traffic, adds the alerts of other sources, and groups them all under
// their root causes. Use the result in only one Monitor.
func Analyze(mesh Mesh, others ...Source) Source {
	return (&analyzer{
		mesh: mesh, others: others, surveyor: newSurveyor(), trends: newTrendWatcher(mesh.TrustDomain), past: newAlertLog(),
		outages: outageLog{lastDown: map[string]time.Time{}}, flapping: flapDamper{}, recoveries: recoveryWatcher{},
	}).scan
}

type analyzer struct {
	mesh     Mesh
	others   []Source
	surveyor *surveyor
	trends   *trendWatcher

	// The results of the last survey.
	surveyed time.Time
	graph    *callGraph
	changes  changeLog
	// inferred holds the findings of the evaluation over seconds, and lasting those of the one over minutes.
	inferred, lasting []finding
	// unresolved holds the earlier findings whose recovery hasn't shown yet.
	unresolved []finding

	outages    outageLog
	flapping   flapDamper
	recoveries recoveryWatcher
	past       *alertLog
}

func (a *analyzer) scan(ctx context.Context, now time.Time) []client.Alert {
	var group sync.WaitGroup
	if now.Sub(a.surveyed) >= cacheTime(state.Leases.Len(a.mesh.State())) {
		group.Go(func() { a.survey(ctx, now) })
	}
	others := collect(ctx, a.others, now)
	group.Wait()
	s := a.mesh.State() // after the survey, so that causes are at least as recent as their symptoms
	findings := slices.Concat(inState(s, a.graph, a.changes, time.Now()), facts(s, others), a.inferred)
	findings = mergeFindings(findings, slices.Concat(a.lasting, a.unresolved, a.past.recurring(s, now)))

	byID := make(map[string]*finding, len(findings))
	for i := range findings {
		byID[findings[i].ID] = &findings[i]
	}

	alerts := a.correlate(findings, byID, now)
	a.past.record(byID, alerts, now)
	a.recoveries.watch(byID, alerts, now)

	return a.flapping.hold(groupByNode(alerts, byID, a.graph), byID, now)
}

// correlate groups the findings, and keeps former symptoms from becoming root causes on evidence that may have outlasted their cause.
func (a *analyzer) correlate(findings []finding, byID map[string]*finding, now time.Time) []client.Alert {
	maps.DeleteFunc(a.past.symptoms, func(id string, last time.Time) bool {
		f := byID[id]
		return now.Sub(last) > maxEjection || f != nil && f.lastSeen.After(last.Add(recoveryTime))
	})

	alerts, symptoms := correlate(findings, func(f *finding) bool {
		last, was := a.past.symptoms[f.ID]
		return was && (f.residual || now.Sub(last) <= recoveryTime)
	})
	for _, id := range symptoms {
		a.past.symptoms[id] = now
	}
	a.past.keepNames(alerts, now)

	// These causes end because callers eject or avoid the instance, but it is still broken.
	for _, one := range alerts {
		f := byID[one.ID]
		ejected := f.culprit && one.CausedBy == failing.alert(one.Service).ID
		avoided := f.lasting && f.node != "" && one.CausedBy == slowVersionID(one.Service)

		if ejected || avoided {
			delete(a.past.symptoms, one.ID)
		}
	}

	return alerts
}

// query runs the survey, and the queries of the evaluation over minutes if they are due. It reports whether that evaluation has started
// over, and still has to examine its suspects.
func (a *analyzer) query(ctx context.Context, now time.Time) (v *survey, restarted bool) {
	hosts, s := a.mesh.Hosts(), a.mesh.State()
	size, age := state.Leases.Len(s), now.Sub(a.trends.screened)
	if age < trendInterval(size) {
		return a.surveyor.survey(ctx, hosts, s, now), false
	}

	if cacheTime(size) > freshFor { // with many hosts, more queries would make the survey miss its deadline
		v = a.surveyor.survey(ctx, hosts, s, now)
	}

	// Examining the suspects of the last screen saves waiting twice for a host that doesn't respond.
	var group sync.WaitGroup
	group.Go(func() { a.trends.screen(ctx, hosts, now) })
	if restarted = age > 2*trendInterval(size)+trendStep; !restarted {
		group.Go(func() { a.trends.examine(ctx, hosts, now) })
	}
	if v == nil {
		v = a.surveyor.survey(ctx, hosts, s, now)
	}
	group.Wait()

	a.trends.screened = now

	return v, restarted
}

func (a *analyzer) survey(ctx context.Context, now time.Time) {
	v, restarted := a.query(ctx, now)
	a.graph = newCallGraph(v, a.mesh.TrustDomain)
	events := a.mesh.Events(func(e *client.TimelineEvent) bool {
		age := now.Sub(e.Time)
		return e.Kind == client.TimelineApply && age < 4*maxNotice || deploys(*e) && age < time.Hour || crashes(e) && age < flapMemory
	})
	a.changes = newChangeLog(events)
	s := a.mesh.State()
	a.outages.update(s, now)
	in := inference{trustDomain: a.mesh.TrustDomain, state: s, survey: v, graph: a.graph, changes: a.changes, outages: &a.outages, now: now, earlier: map[string]time.Time{}}
	if now.Sub(a.surveyed) < forgetAfter {
		for _, f := range a.inferred {
			in.earlier[f.ID] = f.Since
		}
	}
	denials := slices.DeleteFunc(v.denials, func(r flow.Record) bool { return r.Destination.TrustDomain != a.mesh.TrustDomain })
	a.surveyed, a.inferred = now, append(in.run(), facts(s, slices.Concat(
		InDenials(s, a.mesh.TrustDomain, denials, now), v.gaps(), expiringIntentions(s, a.mesh.TrustDomain, a.changes, a.used, now),
	))...)

	if a.trends.screened.Equal(now) {
		a.trends.chooseSuspects(s, a.graph, confirmedErrors(a.inferred))
	}
	if restarted {
		a.trends.examine(ctx, a.mesh.Hosts(), now)
	}
	a.lasting = append(in.trendFindings(a.trends.trends, a.past), flappingInstances(s, events, now)...)
	a.unresolved = a.recoveries.unresolved(&in)
}

// confirmedErrors returns the services that have a confirmed errors finding.
func confirmedErrors(findings []finding) map[string]bool {
	services := map[string]bool{}
	for i := range findings {
		if f := &findings[i]; f.Code == "errors" && f.certainty == confirmed {
			services[f.Service] = true
		}
	}

	return services
}

// used yields the pairs with calls in the last day. The servers' own record lags by a minute.
func (a *analyzer) used(yield func(source, destination spiffe.ID) bool) {
	for _, s := range a.graph.services {
		for _, e := range s.callers {
			if seen := e.seen.sum(wholeWindow()); (seen.calls > seen.denied || seen.received > 0) && !yield(e.pair.from, e.pair.to) {
				return
			}
		}
	}
	a.mesh.Used(time.Now().Add(-flow.CountsKept))(yield)
}
