package flowhistory

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
	"github.com/meshd/meshd/server/client"
)

// recorded is a call with all its recorded outcomes.
type recorded struct {
	flow.Call
	was   [outcomes]bool
	use   tally.Use
	count uint64
}

func (r *recorded) passed() bool { return r.was[served] || r.was[rejected] }
func (r *recorded) pair() pair   { return pair{r.Source, r.Destination} }

// record returns the calls last made within a window, up to the present. The calls are grouped by pair, and sorted. It includes
// the calls to a peer mesh's service only if they may have been made to a local name.
func (m *Memory) record(ctx context.Context, reader Reader, w flow.Window) (pairs [][]recorded, e client.Evidence, err error) {
	if _, err := w.Filter(); err != nil {
		return nil, e, err
	}
	now := time.Now()
	day := flow.Window{By: tally.ByUse, Source: w.Source, Destination: w.Destination, Since: now.Add(-flow.CountsKept)}
	got, coverage, err := m.recall(ctx, reader, tally.Ask(day, now))
	if err != nil {
		return nil, e, err
	}
	counts := map[flow.Call]uint64{}
	for k, v := range got.Table {
		counts[k.Call] += v.Calls()
	}
	var span tally.Use
	overflow, localNames := m.ledger.overflowed(w.Since), m.cfg.State.Snapshot().LocalNames()
	m.ledger.between(w.Source, w.Destination, func(p pair, a *account) {
		needsIntention := p.destination.TrustDomain == m.cfg.TrustDomain || len(localNames[p.destination]) > 0
		if p.source.Kind != spiffe.KindService || !needsIntention || !reader.sees(p) {
			return
		}
		if calls := a.calls(p, w.Since, counts); len(calls) > 0 {
			pairs, e.Calls = append(pairs, calls), e.Calls+len(calls)
			span.Extend(a.use)
		}
	})
	slices.SortFunc(pairs, func(a, b []recorded) int { return tally.Compare(a[0].Call, b[0].Call) })
	if e.Coverage, e.Since = coverage, tally.Time(span.First); e.Calls > 0 && w.Since.After(e.Since) {
		e.Since = w.Since.UTC()
	}
	const month = 32 * 24 * time.Hour
	if e.Calls == 0 {
		e.Notes = append(e.Notes, "no calls were recorded")
	} else if age := now.Sub(e.Since); age < month {
		e.Notes = append(e.Notes, fmt.Sprintf("the traffic history covers only the last %s: jobs that run less often may be missing", age.Round(time.Second)))
	}
	if overflow {
		e.Notes = append(e.Notes, "the traffic history reached its limit of distinct calls, so some calls are missing")
	}
	return pairs, e, nil
}

func (a *account) calls(p pair, since time.Time, counts map[flow.Call]uint64) (calls []recorded) {
	index := map[flow.Call]int{}
	for e, use := range a.entries {
		if use.Last < since.Unix() {
			continue
		}
		call := e.key(p).Call
		i, known := index[call]
		if !known {
			i = len(calls)
			index[call], calls = i, append(calls, recorded{Call: call, count: counts[call]})
		}
		calls[i].was[e.outcome] = true
		calls[i].use.Extend(use)
	}
	slices.SortFunc(calls, func(a, b recorded) int { return tally.Compare(a.Call, b.Call) })
	return calls
}
