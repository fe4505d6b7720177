package flowhistory

import (
	"reflect"
	"slices"
	"time"

	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

// A Comparison evaluates recorded calls against the intentions before and after a change. It is fastest for calls that are sorted by
// destination and source, and is not safe for concurrent use.
type Comparison struct {
	before, after judge
	reader        Reader

	// Cached from the last pair.
	pair       pair
	was, would terms
	// closed lists the other names through which the source could reach the destination only before the change.
	closed []pair
	same   bool
}

// Compare returns the Comparison of two states.
func Compare(before, after *state.Snapshot, trustDomain string, reader Reader, now time.Time) *Comparison {
	return &Comparison{
		before: judge{state: before, trustDomain: trustDomain, now: now},
		after:  judge{state: after, trustDomain: trustDomain, now: now},
		reader: reader, same: true,
	}
}

// Denies returns why the change denies a call that was allowed, or "". certain is false if that depends on what isn't recorded.
func (c *Comparison) Denies(call flow.Call) (why string, certain bool) {
	var impact client.Impact

	one := recorded{Call: call}
	one.was[served] = true

	c.load(one.pair())
	c.weigh(&impact, &one)

	switch {
	case len(impact.Breaks) > 0:
		return impact.Breaks[0].Why, true
	case len(impact.Unsure) > 0:
		return impact.Unsure[0].Why, false
	default:
		return "", false
	}
}

// MayAllow reports whether the intentions may allow a call before and after the change.
func (c *Comparison) MayAllow(call flow.Call) (before, after bool) {
	c.load(pair{call.Source, call.Destination})

	return c.before.rule(c.was, &call).allowed != none, c.after.rule(c.would, &call).allowed != none
}

func (c *Comparison) load(p pair) {
	if p == c.pair {
		return
	}

	c.pair, c.was, c.would = p, c.before.termsOf(p), c.after.termsOf(p)
	c.closed = slices.DeleteFunc(c.before.calledNames(p), c.after.mayCall)
	c.same = len(c.closed) == 0 && reflect.DeepEqual(c.was, c.would)
}

// weigh lists a call of the loaded pair if the change affects it. A call that was never allowed can't break.
func (c *Comparison) weigh(impact *client.Impact, call *recorded) {
	if c.same {
		return
	}

	was, would := c.before.rule(c.was, &call.Call), c.after.rule(c.would, &call.Call)
	if len(c.closed) > 0 && would.allowed != none {
		would = ruling{allowed: some, why: "it may be routed through " + c.reader.calledName(c.closed[0]) + ", which no intention would allow"}
	}

	passes := was.allowed != none && call.passed()
	fails := was.allowed == none || was.allowed == some && call.was[denied]
	one := client.AffectedCall{
		Call: call.Call, Count: call.count, First: tally.Time(call.use.First), Last: tally.Time(call.use.Last), Why: would.why,
	}

	switch {
	case would.allowed == none && passes:
		impact.Breaks = append(impact.Breaks, one)
	case would.allowed == all && fails:
		impact.Opens = append(impact.Opens, one)
	case would.allowed == some && (passes || fails) && (was.allowed != some || !reflect.DeepEqual(was.conditions, would.conditions)):
		impact.Unsure = append(impact.Unsure, one)
	}
}
