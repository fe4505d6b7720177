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
		mesh: mesh, others: others, surveyor: newSurveyor(),
		symptoms: map[string]time.Time{}, outages: outageLog{lastDown: map[string]time.Time{}}, flapping: flapDamper{},
	}).scan
}

type analyzer struct {
	mesh     Mesh
	others   []Source
	surveyor *surveyor

	// The results of the last survey.
	surveyed time.Time
	graph    *callGraph
	changes  changeLog
	inferred []finding

	symptoms map[string]time.Time // when each finding was last a symptom
	outages  outageLog
	flapping flapDamper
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

	maps.DeleteFunc(a.symptoms, func(_ string, last time.Time) bool { return now.Sub(last) > maxEjection })
	alerts, symptoms := correlate(findings, func(f *finding) bool {
		last, was := a.symptoms[f.ID]
		return was && (f.residual || now.Sub(last) <= recoveryTime)
	})
	for _, id := range symptoms {
		a.symptoms[id] = now
	}
	return a.flapping.hold(alerts, now)
}

func (a *analyzer) survey(ctx context.Context, now time.Time) {
	v := a.surveyor.survey(ctx, a.mesh.Hosts(), a.mesh.State(), now)
	a.graph = newCallGraph(v, a.mesh.TrustDomain)
	a.graph.markOpen(openRequests(ctx, a.mesh.Hosts(), a.graph.suspects()))
	a.changes = newChangeLog(a.mesh.Events(func(e *client.TimelineEvent) bool {
		return e.Kind == client.TimelineApply && now.Sub(e.Time) < 4*maxNotice || deploys(*e) && now.Sub(e.Time) < time.Hour
	}))
	s := a.mesh.State()
	a.outages.update(s, now)
	in := inference{state: s, survey: v, graph: a.graph, changes: a.changes, outages: &a.outages, now: now, earlier: map[string]time.Time{}}
	if now.Sub(a.surveyed) < forgetAfter {
		for _, f := range a.inferred {
			in.earlier[f.ID] = f.Since
		}
	}
	denials := slices.DeleteFunc(v.denials, func(r flow.Record) bool { return r.Destination.TrustDomain != a.mesh.TrustDomain })
	a.surveyed, a.inferred = now, append(in.run(), facts(s, slices.Concat(
		InDenials(s, a.mesh.TrustDomain, denials, now), v.gaps(), expiringIntentions(s, a.mesh.TrustDomain, a.changes, a.used, now),
	))...)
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
