package alert

import (
	"maps"
	"slices"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/internal/lifecycle"
)

const (
	// blameEvidence shows that a dependency has changed as well. It can be low, because the time and the number of calls must also match.
	blameEvidence = 5
	// maxBlames limits how far a trend is followed through dependencies.
	maxBlames = 8
)

// A trend is a shift in a service's traffic, with what is known about its place and its cause.
type trend struct {
	shift
	// scope is where the shift is followed.
	scope part
	// place is the narrowest scope that has nearly all of the extra bad calls, and placed is the measure there. It may have both a caller
	// and an instance.
	place  part
	placed contrast
	// overall is the share of bad calls in the whole service.
	overall fraction
	// status is the status code of most of the extra bad calls, or 0.
	status uint16
	// byProxies is set if no application responded to most of the failed calls.
	byProxies bool
	// blames is the chain of dependencies that accounts for the trend, nearest first.
	blames []blame
}

// A checkpoint is the part of a trend that the hosts' history may no longer show. Any server can follow the trend from it.
type checkpoint struct {
	Measure counter `json:"measure"`
	Onset   int64   `json:"onset"`
	LastBad int64   `json:"last_bad"`
	// Usual and Current are the shift's baseline and its recent calls.
	Usual   fraction `json:"usual"`
	Current fraction `json:"current"`
	// Caller and Target are the scope: a method, a path, a node and an instance.
	Caller spiffe.ID `json:"caller,omitzero"`
	Target [4]string `json:"target"`

	recurring bool
}

func (t *trend) checkpoint() *checkpoint {
	return &checkpoint{
		Measure: t.bad, Onset: t.onset, LastBad: t.lastBad.end, recurring: t.recurring(),
		Caller: t.scope.caller, Target: [4]string{t.scope.method, t.scope.path, t.scope.node, t.scope.instance},
		Usual: t.usual, Current: t.current,
	}
}

func (c *checkpoint) resume(m *measure) *trend {
	scope := part{caller: c.Caller, method: c.Target[0], path: c.Target[1], node: c.Target[2], instance: c.Target[3]}

	return &trend{shift: shift{measure: m, onset: c.Onset, usual: c.Usual, current: c.Current}, scope: scope}
}

// A blame is a dependency whose bad calls account for its caller's.
type blame struct {
	*measure
	dependency spiffe.ID
	contrast
}

// An examination finds trends in the histories of the suspects. It does no I/O.
type examination struct {
	measures    []*measure
	histories   histories
	trustDomain string
	// lately is the start of the finest steps, and now their end.
	lately, now int64
	past        *recollection
	changes     changeLog
	// endings receives the verdicts on the trends that end.
	endings map[trendKey]lifecycle.Observation
}

// update returns those of a service's trends that haven't ended, followed by any new ones.
func (e *examination) update(service catalog.Name, trends []*trend) []*trend {
	h := e.histories[service]
	repaired := map[symptomKind]int64{}
	follows := func(m *measure) bool {
		return slices.ContainsFunc(trends, func(t *trend) bool { return t.kind == m.kind })
	}

	for _, a := range e.past.trends[service] {
		for _, m := range e.measures {
			switch {
			case m.bad != a.Trend.Measure:
			case !a.Active:
				repaired[m.kind] = max(repaired[m.kind], a.Trend.LastBad)
			case !follows(m): // another server found it
				trends = append(trends, a.Trend.resume(m))
			}
		}
	}

	trends = slices.DeleteFunc(trends, func(t *trend) bool {
		c := h.curve(t.measure, t.scope)
		t.follow(c)

		o := t.verdict(c, e.changes[service.String()], e.now)
		if o.Evidence == lifecycle.Bad {
			return false
		}
		repaired[t.kind], e.endings[trendKey{service, t.bad}] = t.lastBad.end, o

		return true
	})

	for _, m := range e.measures {
		if follows(m) {
			continue
		}
		if t := e.detect(h, m, repaired[m.kind]); t != nil && !t.accepted(e.now) {
			trends = append(trends, t)
		}
	}

	for _, t := range trends {
		// Once the calls are good again, they say nothing about the place and the cause.
		if t.placed.since.calls == 0 || t.recovery < pauseEvidence || t.recurring() {
			t.locate(h)
			e.refocus(h, t)
			t.blames = e.blames(h, t)
		}
	}

	return trends
}

// refocus moves a trend to its place if the shift shows there. The scope that first had enough evidence may be a poor one for noticing
// the recovery.
func (e *examination) refocus(h history, t *trend) {
	scope := part{caller: t.place.caller, method: t.place.method, path: t.place.path}
	if scope == t.scope || t.scope.node != "" && t.place.node != "" {
		return
	}

	if found, evidence := e.newSearch(h, t.measure, scope).run(); evidence > 0 && found.onset <= t.onset+leastDuration {
		t.shift, t.scope = found, scope
		t.locate(h)
	}
}

// accepted reports whether a trend has lasted long enough to be the new normal. Failures never are.
func (t *trend) accepted(now int64) bool {
	broken := t.kind == failing || t.kind == rejecting && t.current.rate() >= 0.9

	return !broken && now-t.onset > int64(flow.CountsKept.Seconds())
}

// detect returns the best supported trend of a measure, or nil. It prefers the scopes that show what callers experience.
func (e *examination) detect(h history, m *measure, repaired int64) *trend {
	var best *trend
	var most float64

	for _, c := range h.candidates(m, e.lately) {
		if c.scope.node != "" && m.bad != failedCalls && m.kind != slowing {
			continue
		}

		s := e.newSearch(h, m, c.scope)
		s.repaired = repaired

		found, evidence := s.run()
		if evidence == 0 || m.kind == slowing && h.streams(m, found.from) {
			continue
		}

		t := &trend{shift: found, scope: c.scope}
		if c.scope.node != "" {
			// An instance's counts have no endpoints, so only its peers can show that the mix of calls isn't the reason.
			if t.locate(h); m.kind == slowing && t.place.node == "" {
				continue
			}
			evidence = 1
		}

		if evidence > most {
			best, most = t, evidence
		}
	}

	return best
}

func (e *examination) newSearch(h history, m *measure, scope part) search {
	s := search{measure: m, curve: h.curve(m, scope), scopes: 1, lately: e.lately, now: e.now}
	s.reference = s.curve

	if scope != (part{}) {
		s.scopes = 0
		for p := range h {
			if p.dependency.IsZero() && (p.node == "") == (scope.node == "") {
				s.scopes++
			}
		}
	}

	// A deploy replaces instances, and a new caller may have been rejected from its first call.
	switch {
	case scope.node != "":
		s.reference = h.curve(m, part{node: anyNode})
	case m.bad == rejectedCalls && scope == part{caller: scope.caller} && s.curve.total().rate() >= 0.9:
		s.reference = h.curve(m, part{})
	}

	return s
}

// locate finds where the extra bad calls are.
func (t *trend) locate(h history) {
	calls, attempts := map[part]contrast{}, map[part]contrast{}
	for p, steps := range h {
		switch c := contrastOf(steps, t.measure, t.onset, t.from); {
		case p.node != "":
			attempts[p] = c
		case p.dependency.IsZero():
			calls[p] = c
		}
	}

	t.place = part{}
	if t.scope.node == "" {
		t.place = placeAmong(calls)
	}

	t.placed, t.overall = sumIn(calls, t.place), sumIn(calls, part{}).since
	t.status = commonStatus(h, t)

	instance := standout(attempts, func(p part) part { return p })
	if instance.node == "" {
		instance = standout(attempts, func(p part) part { return part{node: p.node} })
	}
	t.place.node, t.place.instance = instance.node, instance.instance

	if t.scope.node != "" {
		t.placed = attempts[t.scope]
	}

	if t.bad == failedCalls {
		byProxies := h.curve(&measure{bad: proxyFailures, all: failedCalls}, t.scope)
		t.byProxies = byProxies.after(t.from).total().rate() > 0.5
	}
}

// placeAmong returns the caller, and the endpoint or the method, that have nearly all of the extra bad calls.
func placeAmong(calls map[part]contrast) part {
	caller := standout(calls, func(p part) part { return part{caller: p.caller} })

	own := maps.Clone(calls)
	maps.DeleteFunc(own, func(p part, _ contrast) bool { return !caller.covers(p) })

	for _, groupOf := range []func(part) part{
		func(p part) part { return part{method: p.method, path: p.path} },
		func(p part) part { return part{method: p.method} },
	} {
		place := standout(own, groupOf)

		// If the caller uses nothing else, and no other caller uses the endpoint, either may be the reason.
		if shared := standout(calls, groupOf); place == (part{}) && sumIn(calls, shared).since == sumIn(own, shared).since {
			place = shared
		}

		if place != (part{}) {
			place.caller = caller.caller
			return place
		}
	}

	return caller
}

func sumIn(parts map[part]contrast, scope part) (sum contrast) {
	for p, c := range parts {
		if scope.covers(p) {
			sum = sum.plus(c)
		}
	}

	return sum
}

// standout groups parts, and returns the group that has nearly all of the extra bad calls while the others are fine, if there is one.
func standout(parts map[part]contrast, groupOf func(part) part) part {
	groups := map[part]contrast{}
	for p, c := range parts {
		groups[groupOf(p)] = groups[groupOf(p)].plus(c)
	}

	var worst part
	var most, excess, calls float64
	for group, c := range groups {
		if c.excess() > most {
			worst, most = group, c.excess()
		}
		excess, calls = excess+c.excess(), calls+c.since.calls
	}

	// If the others were as bad, they would have had this many extra bad calls.
	own := groups[worst].since.calls
	expected := most / max(own, 1) * (calls - own)

	if rest := excess - most; expected < leastCalls || rest > min(most/4, expected/5) {
		return part{}
	}

	return worst
}

// commonStatus returns the status code that most of the extra bad calls in a trend's place have, or 0.
func commonStatus(h history, t *trend) uint16 {
	before, since := map[uint16]float64{}, map[uint16]float64{}
	for p, steps := range h {
		if !t.place.covers(p) {
			continue
		}

		for i := range steps {
			for status, n := range steps[i].statuses {
				if steps[i].end <= t.onset {
					before[status] += float64(n)
				} else if steps[i].end > t.from {
					since[status] += float64(n)
				}
			}
		}
	}

	for _, status := range slices.Sorted(maps.Keys(since)) {
		matches := t.bad == failedCalls && status >= 500 || t.kind == rejecting && status < 500
		extra := contrast{fraction{before[status], t.placed.before.calls}, fraction{since[status], t.placed.since.calls}}.excess()
		if matches && extra > max(0.6*t.placed.excess(), 0) {
			return status
		}
	}

	return 0
}

// blames follows a trend through the dependencies that account for it, as far as their histories are at hand.
func (e *examination) blames(h history, t *trend) (chain []blame) {
	if t.kind == limiting {
		return nil
	}

	m, effect := t.measure, h.curve(t.measure, t.scope)
	usual := t.usual.rate()

	for len(chain) < maxBlames {
		b, cause := e.blame(h, t, m, effect, usual)
		if b.measure == nil || slices.ContainsFunc(chain, func(o blame) bool { return o.dependency == b.dependency }) {
			break
		}

		if chain = append(chain, b); b.dependency.TrustDomain != e.trustDomain || b.kind == limiting {
			break
		}
		h, m, effect, usual = e.histories[flow.Service(b.dependency)], b.measure, cause, b.before.rate()
	}

	return chain
}

// blame returns the dependency whose extra bad calls coincide with at least half of the effect's, and its curve. Its measure is nil if
// there is none.
func (e *examination) blame(h history, t *trend, of *measure, whole curve, usual float64) (best blame, cause curve) {
	effect := whole.after(t.from)
	most := contrast{fraction{usual, 1}, effect.total()}.excess() / 2

	for _, p := range slices.SortedFunc(maps.Keys(h), part.compare) {
		if p.dependency.IsZero() {
			continue
		}

		for _, m := range e.measures {
			c := contrastOf(h[p], m, t.onset, t.from)
			if !m.canCause(of) || c.excess() < most || c.since.evidenceOver(c.before.plus(m.prior)) < blameEvidence {
				continue
			}

			// Another measure must explain clearly more, so that the cause doesn't alternate.
			own := history{p: h[p]}.curve(m, p)
			matched := coinciding(effect, own, usual, c.before.rate())
			exceeded := func(part curve) bool { return exceeds(part, own, usual, c.before.rate()) }

			// A dependency that failed later, or has recovered, may explain most of a trend, but not its start or its present.
			if matched >= most && !exceeded(t.partBefore(whole, own, m)) && !exceeded(t.latestPart(effect)) {
				best, cause, most = blame{m, p.dependency, c}, own, 1.2*matched
			}
		}
	}

	return best, cause
}

// partBefore returns the points of an effect from the trend's onset to the likeliest onset of a possible cause.
func (t *trend) partBefore(effect, cause curve, m *measure) curve {
	onset := cause.likeliestOnset(cause.index(t.onset), m.prior)
	if onset == len(cause) {
		return nil
	}

	return effect[:effect.index(cause[onset].start)].after(t.onset)
}

// latestPart returns the points of a curve from the end of the trend's current burst.
func (t *trend) latestPart(c curve) curve {
	return c.after(max(t.latest, t.lastBad.end-momentLength))
}

// exceeds reports whether an effect clearly has bad calls that a cause doesn't match.
func exceeds(effect, cause curve, usualEffect, usualCause float64) bool {
	excess := contrast{fraction{usualEffect, 1}, effect.total()}.excess()

	return excess >= leastCalls && 4*coinciding(effect, cause, usualEffect, usualCause) < excess
}

// canCause reports whether a dependency's bad calls can make its caller's calls bad in some way.
func (m *measure) canCause(effect *measure) bool {
	switch {
	case m.kind != slowing:
		return true
	case effect.kind == slowing:
		return 4*m.delay() >= effect.delay()
	default:
		return m.delay() >= patientTime/2
	}
}

// coinciding counts the extra bad calls of an effect that the cause matches in the same step, or in the one before.
func coinciding(effect, cause curve, usualEffect, usualCause float64) (matched float64) {
	for _, p := range effect {
		near := cause[cause.index(p.start-1):cause.index(p.end)]

		var available float64
		for _, q := range near {
			available += max(q.bad-usualCause*q.calls, 0)
		}

		matched += min(max(p.bad-usualEffect*p.calls, 0), available)
	}

	return matched
}
