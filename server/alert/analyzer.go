package alert

import (
	"cmp"
	"context"
	"iter"
	"slices"
	"sync"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/diagnosis"
	"github.com/meshd/meshd/server/internal/lifecycle"
	"github.com/meshd/meshd/server/internal/query"
	"github.com/meshd/meshd/server/state"
)

// recoveryTime is how long a symptom may outlast its cause before it counts as a problem of its own.
const recoveryTime = 15 * time.Second

// Mesh is an analyzer's access to the mesh. Every field is required.
type Mesh struct {
	TrustDomain string
	// StartupTime is how long a new host or instance may take to start working before that is an incident.
	StartupTime time.Duration
	State       func() *state.Snapshot
	Hosts       func() Hosts
	// Events returns the matching events, newest first. The analyzer keeps them, but never modifies them.
	Events func(matches func(*client.TimelineEvent) bool) []*client.TimelineEvent
	// Used yields the source and destination of the calls that were served since a time.
	Used func(since time.Time) iter.Seq2[spiffe.ID, spiffe.ID]
}

// Analyze returns a Detector that finds problems in the mesh's state and traffic, adds the alerts of other sources, and groups them all under
// their root causes. Use the result in only one Monitor.
func Analyze(mesh Mesh, others ...Source) Detector {
	a := &analyzer{mesh: mesh, others: others, surveyor: newSurveyor(), trends: newTrendWatcher(mesh.TrustDomain)}
	a.usualCalls, a.recentCalls = endpointCache{}, endpointCache{}

	return a.scan
}

// An analyzer only caches what the hosts have reported. What it must remember about an alert is in that alert's memo.
type analyzer struct {
	mesh     Mesh
	others   []Source
	surveyor *surveyor
	trends   *trendWatcher

	usualCalls, recentCalls endpointCache

	// latest is the evaluation over seconds of the last survey, and lasting holds the findings of the one over minutes.
	latest  inference
	lasting []finding
}

func (a *analyzer) scan(ctx context.Context, states lifecycle.Table, now time.Time) map[string]lifecycle.Observation {
	past := recollect(states, a.mesh.State(), now)

	var group sync.WaitGroup
	if now.Sub(a.latest.now) >= cacheTime(state.Leases.Len(a.mesh.State())) {
		group.Go(func() { a.survey(ctx, past, now) })
	}
	others := make([][]client.Alert, len(a.others))
	for i, source := range a.others {
		group.Go(func() { others[i] = source(ctx, now) })
	}
	group.Wait()

	s := a.mesh.State() // after the survey, so that causes are at least as recent as their symptoms
	changes := newChangeLog(a.events(now))
	findings := slices.Concat(inState(s, a.latest.graph, changes, time.Now()), facts(s, slices.Concat(others...)), a.latest.found)
	findings = mergeFindings(findings, past.withoutEchoes(a.lasting, findings))
	a.latest.measureImpacts(s, findings)

	seen, alerts := a.judge(findings, past, now)

	deployment := newStartup(s, a.latest.graph, changes, now.Add(-a.mesh.StartupTime))
	for _, incident := range diagnosis.Incidents(alerts) {
		before := states[incident.Cause.ID]
		starting := (!before.Active || before.Starting && before.Steady.After(deployment.cutoff)) && deployment.explains(incident)

		for _, one := range append(incident.Symptoms, incident.Cause) {
			o := seen[one.ID]
			o.Alert, o.Starting = complete(a.latest.graph.withOwner(one)), starting
			seen[one.ID] = o
		}
	}

	return seen
}

// judge returns the verdict on each current or past alert, and the active alerts, grouped by their root causes.
func (a *analyzer) judge(findings []finding, past *recollection, now time.Time) (map[string]lifecycle.Observation, []client.Alert) {
	leftover := func(f *finding) bool { return past.isLeftover(f, now) }

	// The alerts that the lifecycle holds can still be causes or symptoms, so they take part in a second correlation.
	past.date(findings, now)
	alerts, symptoms := correlate(findings, leftover)

	missing := a.judgeMissing(alerts, findings, past, now)
	if len(missing.roots) > 0 {
		findings = mergeFindings(findings, missing.roots)
		past.date(findings, now)
		alerts, symptoms = correlate(findings, leftover)
	}
	past.keepNames(alerts)

	byID, roots := map[string]*finding{}, map[string]bool{}
	for i := range findings {
		byID[findings[i].ID] = &findings[i]
	}
	for _, one := range alerts {
		roots[one.ID] = one.CausedBy == ""
	}
	alerts = missing.withSymptoms(groupByNode(alerts, byID, a.latest.graph))

	seen := map[string]lifecycle.Observation{}
	for id, before := range past.alerts {
		o := missing.ending(before.Alert)
		before.Signal = nil
		o.Memo = before.encode()
		seen[id] = o
	}

	for i, one := range alerts {
		before := past.alerts[one.ID]
		next := before.renewed(cmp.Or(byID[one.ID], &finding{}), roots[one.ID], symptoms[one.ID], now)

		o, isMissing := missing.verdicts[one.ID]
		if isMissing && before.StaysActive(o, now) {
			next.Explains, next.DueTo, next.Signal = before.Explains, before.DueTo, before.Signal
		} else {
			o = lifecycle.Observation{Evidence: lifecycle.Bad}
			if next.Signal != nil {
				next.Signal.endRun()
			}
		}

		if before.staysFailure(&next, cmp.Or(byID[one.ID], &finding{}), now) {
			alerts[i].Severity = client.FactFail
		}

		o.Memo = next.encode()
		seen[one.ID] = o
	}

	return seen, alerts
}

// query runs the survey, and the queries of the evaluation over minutes if they are due. It reports whether that evaluation has started
// over, and still has to examine its suspects.
func (a *analyzer) query(ctx context.Context, past *recollection, now time.Time) (v *survey, restarted bool) {
	hosts, s := a.mesh.Hosts(), a.mesh.State()
	size, age := state.Leases.Len(s), now.Sub(a.trends.screened)
	if age < trendInterval(size)-freshFor/2 { // a timer with the same interval can fire slightly early
		return a.surveyor.survey(ctx, hosts, s, now), false
	}

	if cacheTime(size) > freshFor { // with many hosts, more queries would make the survey miss its deadline
		v = a.surveyor.survey(ctx, hosts, s, now)
	}

	a.trends.maxRows = query.RowLimit(s)
	a.trends.truncated.Store(false)

	// Examining the suspects of the last screen saves waiting twice for a host that doesn't respond.
	var group sync.WaitGroup
	group.Go(func() { a.trends.screen(ctx, hosts, now) })
	if restarted = age > 2*trendInterval(size)+trendStep; !restarted {
		group.Go(func() { a.trends.examine(ctx, hosts, past, newChangeLog(a.events(now)), now) })
	}
	if v == nil {
		v = a.surveyor.survey(ctx, hosts, s, now)
	}
	group.Wait()

	a.trends.screened = now

	return v, restarted
}

// events returns the timeline's recent changes, deploys and instance health events, newest first.
func (a *analyzer) events(now time.Time) []*client.TimelineEvent {
	return a.mesh.Events(func(e *client.TimelineEvent) bool {
		age := now.Sub(e.Time)

		switch e.Kind {
		case client.TimelineApply:
			return age < 4*maxNotice
		case client.TimelineRegistration:
			return age < time.Hour
		default:
			return e.Kind == client.TimelineHealth && e.Instance != "" && age < flapMemory
		}
	})
}

func (a *analyzer) survey(ctx context.Context, past *recollection, now time.Time) {
	v, restarted := a.query(ctx, past, now)
	v.missed.truncated = v.missed.truncated || a.trends.truncated.Load()
	graph := newCallGraph(v, a.mesh.TrustDomain)
	graph.markPeers(a.mesh.State())
	findSlowGroups(ctx, a.mesh.Hosts(), graph, a.mesh.State(), v.start, now)

	s, events, in := a.mesh.State(), a.events(now), &a.latest
	*in = inference{trustDomain: a.mesh.TrustDomain, state: s, survey: v, graph: graph, changes: newChangeLog(events), past: past, now: now}

	in.found = append(in.run(), facts(s, slices.Concat(
		inDenials(s, a.mesh.TrustDomain, v.denials, now), v.gaps(), expiringIntentions(s, a.mesh.TrustDomain, in.changes, a.used, now),
	))...)
	a.excuseWaiting(ctx, in)

	if a.trends.screened.Equal(now) {
		a.trends.chooseSuspects(in)
	}
	if restarted {
		a.trends.examine(ctx, a.mesh.Hosts(), past, in.changes, now)
	}
	a.lasting = append(in.trendFindings(a.trends.trends), flappingServices(s, in.changes, now)...)
}

// used yields the pairs with calls in the last day. The servers' own record lags by a minute.
func (a *analyzer) used(yield func(source, destination spiffe.ID) bool) {
	for _, s := range a.latest.graph.services {
		for _, e := range s.callers {
			if seen := e.seen.sum(wholeWindow()); (seen.Calls() > seen.Denied || seen.received > 0) && !yield(e.pair.from, e.pair.to) {
				return
			}
		}
	}
	a.mesh.Used(time.Now().Add(-flow.CountsKept))(yield)
}
