package alert

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/fair"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/internal/lifecycle"
	"github.com/meshd/meshd/server/state"
)

const (
	// trendWindow is how long hosts keep steps of trendStep, which is also the shortest time between two evaluations.
	trendWindow, trendStep = 5 * time.Minute, 10 * time.Second
	// collectionLag keeps a question clear of the counts that the agents would first have to fetch from their proxies.
	collectionLag = 2 * time.Second
	// usualRefresh is how often the screen's baseline is fetched.
	usualRefresh = 15 * time.Minute
	// One evaluation examines up to maxSuspects services with up to maxParts parts in total, but at least one service.
	maxParts = 800
	// maxScopes limits the scopes of a service that are searched for each measure.
	maxScopes = 16
	// screenEvidence makes a service a priority. It is low, because a closer look decides.
	screenEvidence = 4
)

// trendInterval returns the time between two evaluations in a mesh of so many hosts.
func trendInterval(hosts int) time.Duration { return max(trendStep, 3*cacheTime(hosts)) }

// A trendWatcher is the evaluation over minutes. It screens the totals of all services, and then examines the time series of a few suspects.
type trendWatcher struct {
	trustDomain string
	measures    []*measure
	// maxRows limits each query, and truncated is set if a query of the latest evaluation had more.
	maxRows   int
	truncated atomic.Bool

	// The screen.
	screened, usualFetched time.Time
	usual                  histories
	usualHosts             int // that responded
	leads                  map[catalog.Name]lead

	suspects []catalog.Name
	// oversized is set if the only suspect has more than maxParts parts.
	oversized bool
	examined  map[catalog.Name]time.Time
	tiers     []tier
	// trends caches the result of each lead's last successful examination.
	trends map[catalog.Name][]*trend
	// endings holds the verdicts on the trends that the last examination ended.
	endings map[trendKey]lifecycle.Observation
}

type trendKey struct {
	service catalog.Name
	measure counter
}

// A lead is a reason to examine a service.
type lead struct {
	evidence float64
	parts    int
}

// A tier is a range of the hosts' history that has one resolution. Each ends where the next one starts.
type tier struct {
	length, step time.Duration
	cache        map[catalog.Name]cachedHistory
}

type cachedHistory struct {
	history
	until time.Time
}

func newTrendWatcher(trustDomain string) *trendWatcher {
	return &trendWatcher{
		trustDomain: trustDomain, measures: newMeasures(),
		examined: map[catalog.Name]time.Time{}, trends: map[catalog.Name][]*trend{},
		tiers: []tier{
			{flow.CountsKept, 30 * time.Minute, map[catalog.Name]cachedHistory{}},
			{time.Hour, time.Minute, map[catalog.Name]cachedHistory{}},
			{trendWindow, trendStep, map[catalog.Name]cachedHistory{}},
		},
	}
}

// screen finds the services whose last five minutes look worse than their last day. After an error, the previous leads remain.
func (w *trendWatcher) screen(ctx context.Context, hosts Hosts, now time.Time) {
	since := now.Add(-trendWindow).Truncate(trendStep)

	q := historyQuestion(flow.ByCall, since, now.Add(-collectionLag).Truncate(time.Second), now, 0)
	recent, responded, err := w.recallHistories(ctx, hosts, q)
	if err != nil {
		return
	}

	// If the agents were still reconnecting, most services have no baseline, and each of those would be a suspect.
	if now.Sub(w.usualFetched) >= usualRefresh || w.usualHosts < responded-responded/10 {
		q = historyQuestion(flow.ByCall, now.Add(-flow.CountsKept).Truncate(time.Hour), since.Truncate(time.Minute), now, 0)
		if usual, responded, err := w.recallHistories(ctx, hosts, q); err == nil {
			w.usual, w.usualHosts, w.usualFetched = usual, responded, now
		}
	}

	w.leads = map[catalog.Name]lead{}
	for name, h := range recent {
		both := history{}
		for p, steps := range h {
			both[p] = slices.Concat(w.usual[name][p], steps)
		}
		both.markRejections()

		for _, m := range w.measures {
			if found := both.candidates(m, since.Unix()); len(found) > 0 {
				w.leads[name] = lead{max(w.leads[name].evidence, found[0].evidence), len(h)}
			}
		}
	}
}

// A candidate is a scope whose totals may hide a shift.
type candidate struct {
	scope    part
	evidence float64
	bad      float64
}

// candidates returns the scopes that may have a shift since a time, most likely first.
func (h history) candidates(m *measure, since int64) (all []candidate) {
	if !h.hasBad(m, since) {
		return nil
	}

	totals := map[part]contrast{}
	for p, steps := range h {
		c := contrastOf(steps, m, since, since)
		for _, scope := range p.scopes() {
			totals[scope] = totals[scope].plus(c)
		}
	}

	for scope, c := range totals {
		if !m.notable(c.since) {
			continue
		}

		var evidence float64
		if usual := c.before.plus(m.prior); c.since.rate() >= usual.rate()+(m.threshold(usual.rate())-usual.rate())/5 {
			evidence = c.since.evidenceOver(usual)
		}

		// The baseline may be too short to show a difference, or may already include the shift.
		unproven := c.before.calls < 4*c.since.calls || m.kind == failing && c.since.rate() >= m.least
		if evidence >= screenEvidence || unproven {
			all = append(all, candidate{scope, evidence, c.since.bad})
		}
	}

	slices.SortFunc(all, func(a, b candidate) int {
		return cmp.Or(cmp.Compare(b.evidence, a.evidence), cmp.Compare(b.bad, a.bad), a.scope.compare(b.scope))
	})

	return all[:min(len(all), maxScopes)]
}

// hasBad reports whether any part has enough bad calls since a time to be a candidate. Otherwise, no sum of parts has.
func (h history) hasBad(m *measure, since int64) bool {
	for _, steps := range h {
		if m.notable(contrastOf(steps, m, since, since).since) {
			return true
		}
	}

	return false
}

// notable reports whether the totals of trendWindow may hide a shift. One that is a minute old makes up a fifth of them.
func (m *measure) notable(total fraction) bool { return total.bad > 0 && total.rate() >= m.least/5 }

// chooseSuspects selects the services for the next examination. Those that don't fit take turns.
func (w *trendWatcher) chooseSuspects(in *inference) {
	leads := map[catalog.Name]lead{}
	maps.Copy(leads, w.leads)

	prioritize := func(name catalog.Name) { leads[name] = lead{screenEvidence, max(leads[name].parts, 1)} }
	for _, one := range in.graph.services {
		if one.local && one.hasOddInstance() {
			prioritize(one.name)
		}
	}

	for _, f := range in.found {
		if s := in.graph.byName[f.Service]; f.Code == "errors" && f.certainty == confirmed && s.local { // it needs no trend to be reported
			delete(leads, s.name)
		}
	}
	for name, trends := range w.trends {
		if len(trends) > 0 {
			prioritize(name)
		}
	}
	for name, alerts := range in.past.trends {
		if slices.ContainsFunc(alerts, func(a pastAlert) bool { return a.Active }) {
			prioritize(name)
		}
	}

	maps.DeleteFunc(leads, func(name catalog.Name, _ lead) bool {
		_, exists := state.Services.Get(in.state, name)
		return !exists
	})
	maps.DeleteFunc(w.trends, func(name catalog.Name, _ []*trend) bool { return leads[name] == lead{} })
	maps.DeleteFunc(w.examined, func(name catalog.Name, _ time.Time) bool { return leads[name] == lead{} })

	// A priority counts as having waited longer, so the others still get their turn.
	waitingSince := func(name catalog.Name) time.Time {
		if leads[name].evidence >= screenEvidence {
			return w.examined[name].Add(-2 * trendWindow)
		}
		return cmp.Or(w.examined[name], w.screened.Add(-trendWindow))
	}
	queue := slices.SortedFunc(maps.Keys(leads), func(a, b catalog.Name) int {
		return cmp.Or(waitingSince(a).Compare(waitingSince(b)), a.Compare(b))
	})
	queue, _ = fair.Keep(queue, maxSuspects, func(name catalog.Name) string { return name.Namespace })

	w.suspects = nil
	parts := 0
	for _, name := range queue {
		if more := parts + leads[name].parts; more <= maxParts || parts == 0 {
			w.suspects, parts = append(w.suspects, name), more
		}
	}

	w.oversized = parts > maxParts
}

// hasOddInstance reports whether the attempts of TrafficWindow show a problem that the screen can miss, because retries hide it or the
// other instances dilute it.
func (s *service) hasOddInstance() bool {
	if len(s.attempts) < 2 {
		return false
	}

	usual := s.usual.errorRate()
	for _, c := range s.attempts {
		if c.Errors > 0 && badShare(c, errorsOnly).evidenceAgainst(usual) >= screenEvidence {
			return true
		}
	}

	return s.outlierNode(max(4*lowestRung, s.usual.slowMedian())) != ""
}

// examine fetches the time series of the suspects, and updates their trends. After an error, the previous trends remain.
func (w *trendWatcher) examine(ctx context.Context, hosts Hosts, past *recollection, changes changeLog, now time.Time) {
	for _, name := range w.suspects {
		w.examined[name] = now
	}

	all, lately, err := w.recall(ctx, hosts, now)
	if err != nil {
		return
	}

	for _, h := range all {
		h.markRejections()
		h.excuseSlowParts()
	}

	w.endings = map[trendKey]lifecycle.Observation{}
	e := examination{
		measures: w.measures, histories: all, trustDomain: w.trustDomain, past: past, changes: changes, endings: w.endings,
		lately: lately.Unix(), now: now.Add(-collectionLag).Unix(),
	}
	for _, name := range w.suspects {
		w.trends[name] = e.update(name, w.trends[name])
	}
}

// recall returns the whole history of each suspect, and the start of its finest tier.
func (w *trendWatcher) recall(ctx context.Context, hosts Hosts, now time.Time) (histories, time.Time, error) {
	// bounds[i] is the start of tier i, rounded up to a step of the tier before it.
	bounds := make([]time.Time, len(w.tiers)+1)
	for i, t := range w.tiers {
		coarser := w.tiers[max(i-1, 0)].step
		bounds[i] = now.Add(coarser - t.length).Truncate(coarser)
	}
	bounds[len(w.tiers)] = now.Add(-collectionLag).Truncate(time.Second)

	var group errgroup.Group
	for i := range w.tiers {
		group.Go(func() error { return w.refresh(ctx, hosts, &w.tiers[i], bounds[i], bounds[i+1], now) })
	}
	if err := group.Wait(); err != nil {
		return nil, time.Time{}, err
	}

	all := histories{}
	for _, name := range w.suspects {
		for i, t := range w.tiers {
			all.of(name).extend(t.cache[name].history, bounds[i+1].Unix())
		}
	}

	return all, bounds[len(w.tiers)-1], nil
}

// refresh fetches a tier for the suspects whose cached history ends before the time that is needed.
func (w *trendWatcher) refresh(ctx context.Context, hosts Hosts, t *tier, since, needed, now time.Time) error {
	crowded := len(t.cache) > maxSuspects
	maps.DeleteFunc(t.cache, func(name catalog.Name, c cachedHistory) bool {
		return c.until.Before(needed) || crowded && !slices.Contains(w.suspects, name)
	})

	missing := slices.DeleteFunc(slices.Clone(w.suspects), func(name catalog.Name) bool { return !t.cache[name].until.IsZero() })
	if len(missing) == 0 {
		return nil
	}

	// Fetching beyond what is needed lets later examinations use the cache.
	until := now.Add(-trendStep).Truncate(t.step)
	if until.Before(needed) {
		until = needed
	}

	// A service that the whole mesh calls has millions of rows in a day. Its older tiers get one step each.
	step := t.step
	if w.oversized && step > trendStep {
		until, step = needed, 0
	}

	var found [2]histories
	var group errgroup.Group
	for i, by := range []flow.View{flow.ByCall, flow.ByInstance} {
		q := historyQuestion(by, since, until, now, step)
		q.Services, q.Statuses = missing, true

		group.Go(func() (err error) {
			found[i], _, err = w.recallHistories(ctx, hosts, q)
			return err
		})
	}
	if err := group.Wait(); err != nil {
		return err
	}

	for _, name := range missing {
		h := found[0].of(name)
		maps.Copy(h, found[1][name])
		t.cache[name] = cachedHistory{h, until}
	}

	return nil
}
