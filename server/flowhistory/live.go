package flowhistory

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
)

// A LiveCall is a call that was allowed within flow.CountsKept, or is still open.
type LiveCall struct {
	flow.Call
	Last time.Time
}

// A LivePair holds the live calls from one source to one destination.
type LivePair struct {
	// Calls is sorted, and not empty.
	Calls []LiveCall
	// Open counts the open TCP sessions, by port.
	Open map[string]uint64
}

// maxNamedServices limits the services that Live lists in a query, which every host involved receives.
const maxNamedServices = 128

// Live returns the live calls to a destination, which is as in a flow.Query, sorted by destination. If the destination is a pattern,
// services may list the only ones that are needed. The ledger supplies all but the newest calls, so only the hosts that run or call the
// destination are queried. If that fails or ctx ends, Live returns the error along with what it has.
func (m *Memory) Live(ctx context.Context, reader Reader, destination string, services []catalog.Name) ([]LivePair, flow.Coverage, error) {
	now, back := time.Now(), flow.CountsKept
	if m.learned.Load() {
		back = ledgerLag
	}

	q := tally.Ask(flow.Window{By: tally.ByUse, Destination: destination, Since: now.Add(-back)}, now)
	q.TCP = true

	destinations := []string{destination}
	if len(services) > 1 && len(services) <= maxNamedServices {
		q.Services, destinations = services, nil
		for _, service := range services {
			destinations = append(destinations, service.String())
		}
	}

	if _, err := q.Filter(); err != nil {
		return nil, flow.Coverage{}, err
	}

	got, err := m.cfg.Recall(ctx, q)
	coverage := m.absorb(reader, q, got, destinations...)

	live := liveSet{}
	since := now.Add(-flow.CountsKept).Unix()

	addCalls := func(p pair, a *account) {
		if p.source.IsZero() || !reader.sees(p) {
			return
		}

		for e, use := range a.entries {
			if (e.outcome == served || e.outcome == rejected) && use.Last >= since {
				live.add(e.key(p).Call, use.Last)
			}
		}
	}

	for _, one := range destinations {
		m.ledger.between("", one, addCalls)
	}

	live.addSessions(got.Table, m.cfg.TrustDomain)

	return live.sorted(), coverage, err
}

type liveSet map[pair]*livePair

type livePair struct {
	last map[flow.Call]int64
	open map[string]uint64
}

func (s liveSet) add(call flow.Call, last int64) {
	p := pair{call.Source, call.Destination}
	if s[p] == nil {
		s[p] = &livePair{last: map[flow.Call]int64{}, open: map[string]uint64{}}
	}

	s[p].last[call] = max(s[p].last[call], last)
}

// addSessions adds the open sessions, which may have started before the oldest live call.
func (s liveSet) addSessions(table tally.Table, trustDomain string) {
	type counted struct {
		flow.Call
		side tally.Side
	}

	open := map[counted]uint64{}

	for k, v := range table {
		if k.Method != "" || k.Source.IsZero() || v.TCP.Open == 0 {
			continue
		}

		open[counted{k.Call, k.Side}] += v.TCP.Open

		// Only the destination's proxy knows whether a session carries HTTP, but one in a peer mesh doesn't report here.
		if k.Side == tally.Received || k.Destination.TrustDomain != trustDomain {
			s.add(k.Call, v.Last)
		}
	}

	for k, count := range open {
		if p := s[pair{k.Source, k.Destination}]; p != nil {
			p.open[k.Port] = max(p.open[k.Port], count) // both proxies count a session
		}
	}
}

func (s liveSet) sorted() []LivePair {
	pairs := make([]LivePair, 0, len(s))

	for _, p := range s {
		one := LivePair{Open: p.open}
		for _, call := range slices.SortedFunc(maps.Keys(p.last), tally.Compare) {
			one.Calls = append(one.Calls, LiveCall{Call: call, Last: tally.Time(p.last[call])})
		}

		pairs = append(pairs, one)
	}

	slices.SortFunc(pairs, func(a, b LivePair) int {
		x, y := a.Calls[0].Call, b.Calls[0].Call
		return cmp.Or(flow.Service(x.Destination).Compare(flow.Service(y.Destination)), tally.Compare(x, y))
	})

	return pairs
}
