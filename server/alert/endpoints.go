package alert

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
)

// An endpoint polls if pollShare of its usual responses reach pollRung (1 s). Its successful responses from waitRung (16 s) on are waits.
const pollShare, pollRung, waitRung = 0.2, 4, 8

// endpointRefresh is how long the last hour of a service's endpoints is cached.
const endpointRefresh = time.Minute

// An endpointCache holds the last complete response about each service's endpoints.
type endpointCache map[catalog.Name]endpointCalls

type endpointCalls struct {
	calls   tally.Table
	fetched time.Time
}

// refresh queries the services whose entries have reached maxAge. An entry outlasts failed queries by TrafficWindow, so that one late
// response raises no alert.
func (c endpointCache) refresh(ctx context.Context, hosts Hosts, nodes map[catalog.Name][]string, q tally.Question, maxAge time.Duration) {
	maps.DeleteFunc(c, func(_ catalog.Name, e endpointCalls) bool { return q.Now.Sub(e.fetched).Abs() > maxAge+TrafficWindow })

	q.TCP = false
	q.Services = slices.DeleteFunc(slices.Collect(maps.Keys(nodes)), func(name catalog.Name) bool { return q.Now.Sub(c[name].fetched) < maxAge })
	if len(q.Services) == 0 {
		return
	}

	got, _ := hosts.Recall(ctx, q) // on error, it still has the hosts that responded
	for _, name := range q.Services {
		if len(got.Answered) > 0 && !slices.ContainsFunc(nodes[name], func(node string) bool { return !countedAll(got, node) }) {
			c[name] = endpointCalls{got.Table, q.Now}
		}
	}
}

// excuseWaiting demotes the latency findings that no HTTP endpoint bears out. An edge's totals can't tell a slowdown from long polls,
// streams or blocking reads that happen to end. A demoted finding can still be the cause of a caller's alert.
func (a *analyzer) excuseWaiting(ctx context.Context, in *inference) {
	suspects, nodes := map[*finding]catalog.Name{}, map[catalog.Name][]string{}
	absent := func(node string) bool { return !in.survey.complete(node) && !in.survey.edges.Late[node] }

	for i := range in.found {
		switch f, s := &in.found[i], in.graph.byName[in.found[i].Service]; {
		case f.slowFrom == 0:
		case s.http:
			suspects[f], nodes[s.name] = s.name, slices.DeleteFunc(slices.Concat(nodes[s.name], in.nodesOf(s)), absent)
		default:
			f.certainty, f.signal = minor, nil
		}
	}

	hosts, now := a.mesh.Hosts(), in.now.Truncate(time.Second)
	lastHour := historyQuestion(flow.ByCall, now.Add(-time.Hour).Truncate(time.Minute), now.Add(-baselineLag), in.now, 0)

	var group sync.WaitGroup
	group.Go(func() { a.usualCalls.refresh(ctx, hosts, nodes, lastHour, endpointRefresh) })
	a.recentCalls.refresh(ctx, hosts, nodes, historyQuestion(flow.ByCall, lastHour.Until, now.Add(-collectionLag), in.now, 0), 0)
	group.Wait()

	for f, name := range suspects {
		before, hasBefore := a.usualCalls[name]
		since, hasSince := a.recentCalls[name]
		paces := slowShares(before.calls, name, lowestRung<<pollRung, nil)
		usual, recent := slowShares(before.calls, name, f.slowFrom, paces), slowShares(since.calls, name, f.slowFrom, paces)

		// A slow version is compared with the others, and a long incident fills the hour, so neither shows as a change.
		if hasBefore && hasSince && !slowedDown(usual, recent, f.Code == "slow" || in.past.alerts[f.ID].Active) {
			f.certainty, f.signal = minor, nil
		}
	}
}

// slowShares returns the share of responses that took at least limit, for each caller and endpoint of a service. paces holds the usual
// shares for pollRung. The waits of the endpoints that poll go under the zero Call, like an endpoint that is never fast.
func slowShares(calls tally.Table, service catalog.Name, limit time.Duration, paces map[flow.Call]fraction) map[flow.Call]fraction {
	shares := map[flow.Call]fraction{}
	for k, v := range calls {
		if flow.Service(k.Destination) != service {
			continue
		}

		times := tally.ResponseTimes(&k, v)
		share := slowShare(times, limit)
		if v.Errors == 0 && paces[k.Call].rate() >= pollShare {
			count := min(slowShare(times, lowestRung<<waitRung).bad, share.bad)
			waits := fraction{count, count}
			share, shares[flow.Call{}] = share.minus(waits), shares[flow.Call{}].plus(waits)
		}
		shares[k.Call] = shares[k.Call].plus(share)
	}

	return shares
}

// slowedDown reports whether a fair part of the recent slow responses came from endpoints that used to be fast. If lenient is set, an
// endpoint only needs some fast responses.
func slowedDown(before, since map[flow.Call]fraction, lenient bool) bool {
	var all fraction
	var habitual, unexpected float64

	for call, recent := range since {
		usual := before[call]
		if lenient {
			usual = usual.plus(recent)
		}

		all = all.plus(recent)
		if usual.calls-usual.bad >= leastCalls && (lenient || recent.rate() >= 2*usual.rate()) {
			unexpected += recent.bad
		} else {
			habitual += min(usual.rate()*recent.calls, recent.bad)
		}
	}

	// The usual long polls must not hide a slowdown that would raise an alert without them. A few stray calls wouldn't.
	if unexpected >= max(leastCalls, tailShare*(all.calls-habitual)) {
		all.bad -= habitual
	}

	return unexpected > 0 && 4*unexpected >= all.bad
}
