package alert

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
)

// A counter is an index into outcomes. Checkpoints replicate it as a number.
type counter int

// The latency ladder starts at lowestRung, and each rung is twice the previous one.
const (
	rungs      = 9
	lowestRung = 62500 * time.Microsecond
)

const (
	allCalls         counter = iota
	failedCalls              // 5xx, an equivalent gRPC status, or no response
	proxyFailures            // the failed calls to which no application responded
	clientErrorCalls         // 4xx, including denials
	rejectedCalls            // the client errors of endpoints that have also succeeded
	limitedCalls             // rejected by a rate limit of the mesh
	openedSessions           // TCP sessions that were established
	silentSessions           // the sessions in excess of the responses
	timedResponses           // responses that aren't errors, including those inside TCP sessions
	slowResponses            // the first of one counter for each rung: responses that took at least that long

	counters = slowResponses + rungs
)

// outcomes counts calls by how they ended. Unlike a sample, it has a fixed size.
type outcomes [counters]uint64

func (o *outcomes) add(other *outcomes) {
	for i, n := range other {
		o[i] += n
	}
}

func (o *outcomes) addRow(k *tally.Key, v *tally.Value) {
	o[allCalls] += v.Calls()
	o[failedCalls] += v.Errors
	o[limitedCalls] += v.Limited
	o[clientErrorCalls] += v.Denied + tally.ClientErrors(k, v)

	// Rows of attempts have no decision, and no class.
	if k.Side != tally.Attempt && (k.Side == tally.Unsent || k.Decision == flow.Failed || k.Class == 0 || v.Sessions > 0) {
		o[proxyFailures] += v.Errors
	}

	o[openedSessions] += v.Sessions - min(v.Errors+v.Denied+v.Limited, v.Sessions)

	times := v.TCP.ResponseTimes
	if v.Requests > 0 && 2*v.Errors <= v.Requests { // rows of attempts mix successes and errors
		times = tally.ResponseTimes(k, v)
	}

	o[timedResponses] += times.Count()
	for rung := range counter(rungs) {
		n := countFrom(times, flow.Bin(lowestRung<<rung))
		if n == 0 {
			return
		}
		o[slowResponses+rung] += n
	}
}

func (o *outcomes) unsuccessful() uint64 {
	return o[failedCalls] + o[clientErrorCalls] + o[limitedCalls]
}

// A part identifies some of a service's traffic: the calls from one caller to one endpoint, the attempts at one instance, or the service's
// own calls to one dependency. As a scope, it selects parts, and an empty caller, method or path matches any.
type part struct {
	caller         spiffe.ID
	method, path   string
	node, instance string
	dependency     spiffe.ID
}

// anyNode makes a scope select the attempts at all instances.
const anyNode = "*"

// covers reports whether p, as a scope, selects a part.
func (p part) covers(other part) bool {
	switch {
	case p.node == anyNode:
		return other.node != ""
	case p.node != other.node || p.instance != other.instance || p.dependency != other.dependency:
		return false
	default:
		return (p.caller.IsZero() || p.caller == other.caller) && (p.method == "" || p.method == other.method) &&
			(p.path == "" || p.path == other.path)
	}
}

// scopes returns the scopes in which a problem of the part can show.
func (p part) scopes() []part {
	switch {
	case !p.dependency.IsZero():
		return nil
	case p.node != "":
		return []part{p}
	default:
		return slices.Compact([]part{{}, {method: p.method}, {method: p.method, path: p.path}, {caller: p.caller}, p})
	}
}

func (p part) compare(o part) int {
	call := func(p part) flow.Call {
		return flow.Call{Source: p.caller, Destination: p.dependency, Method: p.method, Path: p.path}
	}

	return cmp.Or(cmp.Compare(p.node, o.node), cmp.Compare(p.instance, o.instance), tally.Compare(call(p), call(o)))
}

// A step is a part's traffic during one interval. Times are Unix seconds.
type step struct {
	start, end int64
	// first is the time of the first call.
	first int64
	outcomes
	// statuses counts the 4xx and 5xx responses by status code.
	statuses map[uint16]uint64
}

// A history is the traffic of one service. Each part's steps are sorted oldest first, and older steps are longer.
type history map[part][]step

// extend appends copies of the steps of a later history that start before a time.
func (h history) extend(later history, before int64) {
	for p, steps := range later {
		for _, s := range steps {
			if s.start < before {
				h[p] = append(h[p], s)
			}
		}
	}
}

// markRejections counts the client errors of endpoints that exist, as opposed to those that a scanner guesses.
func (h history) markRejections() {
	exists := map[part]bool{}
	for p, steps := range h {
		if slices.ContainsFunc(steps, func(s step) bool { return s.outcomes[allCalls] > s.unsuccessful() }) {
			exists[part{method: p.method, path: p.path}] = true
		}
	}

	for p, steps := range h {
		if !exists[part{method: p.method, path: p.path}] {
			continue
		}
		for i := range steps {
			steps[i].outcomes[rejectedCalls] = steps[i].outcomes[clientErrorCalls]
		}
	}
}

// excuseSlowParts keeps a response from counting as slow unless its part's median has been under half of that rung. Otherwise, more calls
// to an expensive endpoint would look like a slowdown. A TCP response never counts, because it may end a blocking read. Neither do the
// waits of a part that has always polled; see pollShare.
func (h history) excuseSlowParts() {
	for p, steps := range h {
		if !p.dependency.IsZero() {
			continue
		}

		isHTTP := p.method != "" || p.node != ""

		var sum outcomes
		medianRung, polls := counter(rungs-1), true
		for i := range steps {
			sum.add(&steps[i].outcomes)
			if sum[timedResponses] >= leastForBaseline && ratio(sum[slowResponses+pollRung], sum[timedResponses]) < pollShare {
				polls = false
			}
			for isHTTP && medianRung > 0 && sum[timedResponses] >= leastForMedian && 2*sum[slowResponses+medianRung-1] < sum[timedResponses] {
				medianRung--
			}
		}

		for i := range steps {
			ladder := steps[i].outcomes[slowResponses:]
			for rung := 1; polls && rung <= waitRung; rung++ {
				ladder[rung] -= ladder[waitRung]
			}
			clear(ladder[1 : medianRung+1])
		}
	}
}

// curve returns the time series of a measure in a scope, without the steps that have no calls.
func (h history) curve(m *measure, scope part) curve {
	points := map[int64]point{}
	var first int64

	for p, steps := range h {
		if !scope.covers(p) {
			continue
		}
		for i := range steps {
			s := &steps[i]
			if counted := m.of(&s.outcomes); counted.calls > 0 {
				points[s.start] = point{s.start, s.end, counted.plus(points[s.start].fraction)}
				first = min(cmp.Or(first, s.first), s.first)
			}
		}
	}

	c := curve(slices.SortedFunc(maps.Values(points), func(a, b point) int { return cmp.Compare(a.start, b.start) }))
	if len(c) > 0 && first < c[0].end {
		c[0].start = max(c[0].start, first) // the service may be younger than its first step
	}

	return c
}

// streams reports whether the long calls since a time got their response headers promptly; see edge.streams.
func (h history) streams(m *measure, since int64) bool {
	delayed := &measure{bad: slowResponses, all: timedResponses} // the lowest rung is never excused
	headers := h.curve(delayed, part{node: anyNode}).after(since).total()

	return headers.calls > 0 && 4*headers.bad < h.curve(m, part{}).after(since).total().bad
}

// A contrast is a measure before and since some time.
type contrast struct{ before, since fraction }

// excess returns how many more calls were bad than the earlier rate predicts.
func (c contrast) excess() float64 { return c.since.bad - c.before.rate()*c.since.calls }

func (c contrast) plus(o contrast) contrast {
	return contrast{c.before.plus(o.before), c.since.plus(o.since)}
}

// contrastOf compares the steps that ended by one time with those that ended after another.
func contrastOf(steps []step, m *measure, before, since int64) (c contrast) {
	for i := range steps {
		switch s := &steps[i]; {
		case s.end <= before:
			c.before = c.before.plus(m.of(&s.outcomes))
		case s.end > since:
			c.since = c.since.plus(m.of(&s.outcomes))
		}
	}

	return c
}
