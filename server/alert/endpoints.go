package alert

import (
	"context"
	"sync"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
)

// excuseWaiting demotes the latency findings that no HTTP endpoint bears out. An edge's totals can't tell a slowdown from long polls,
// streams or blocking reads that happen to end. A demoted finding can still be the cause of a caller's alert. It modifies the findings.
func excuseWaiting(ctx context.Context, hosts Hosts, findings []finding, past *recollection, now time.Time) {
	var services []catalog.Name
	var suspects []*finding

	for i := range findings {
		f := &findings[i]
		if name, err := catalog.ParseName(f.Service); err == nil && f.slowFrom > 0 {
			services, suspects = append(services, name), append(suspects, f)
		}
	}
	if len(suspects) == 0 {
		return
	}

	var before, since tally.Table
	recall := func(from, until time.Time) tally.Table {
		q := historyQuestion(flow.ByCall, from.Truncate(time.Second), until.Truncate(time.Second), now, 0)
		q.Services, q.TCP = services, false
		got, _ := hosts.Recall(ctx, q) // on error, it still has the hosts that responded

		return got.Table
	}

	var group sync.WaitGroup
	group.Go(func() { before = recall(now.Add(-time.Hour).Truncate(time.Minute), now.Add(-baselineLag)) })
	since = recall(now.Add(-baselineLag), now.Add(-collectionLag))
	group.Wait()

	for i, f := range suspects {
		usual, recent := slowShares(before, services[i], f.slowFrom), slowShares(since, services[i], f.slowFrom)

		// A slow version is compared with the others, and a long incident fills the hour, so neither shows as a change.
		if !slowedDown(usual, recent, f.Code == "slow" || past.alerts[f.ID].Active) {
			f.certainty, f.signal = minor, nil
		}
	}
}

// slowShares returns the share of responses that took at least limit, for each caller and endpoint of a service.
func slowShares(calls tally.Table, service catalog.Name, limit time.Duration) map[flow.Call]fraction {
	shares := map[flow.Call]fraction{}
	for k, v := range calls {
		if flow.Service(k.Destination) == service {
			shares[k.Call] = shares[k.Call].plus(slowShare(tally.ResponseTimes(&k, v), limit))
		}
	}

	return shares
}

// slowedDown reports whether a fair part of the recent slow responses came from endpoints that used to be fast. If lenient is set, an
// endpoint only needs some fast responses.
func slowedDown(before, since map[flow.Call]fraction, lenient bool) bool {
	var slow, unexpected float64

	for call, recent := range since {
		usual := before[call]
		if lenient {
			usual = usual.plus(recent)
		}

		slow += recent.bad
		if usual.calls-usual.bad >= leastCalls && (lenient || recent.rate() >= 2*usual.rate()) {
			unexpected += recent.bad
		}
	}

	return unexpected > 0 && 4*unexpected >= slow
}
