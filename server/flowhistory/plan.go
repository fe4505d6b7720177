package flowhistory

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

// Change is a proposed set of intention writes. Each value is a valid intention, or nil for a deletion.
type Change map[intentions.Key]*intentions.Intention

// editor returns a function for judge.change that applies c to a destination's intentions.
func (c Change) editor() func(catalog.Name, map[intentions.Key]intentions.Intention) {
	byDestination := map[catalog.Name][]intentions.Key{}
	for key := range c {
		to := catalog.Name{Namespace: key.DestinationNamespace, Name: key.Destination}
		byDestination[to] = append(byDestination[to], key)
	}
	return func(to catalog.Name, specs map[intentions.Key]intentions.Intention) {
		for _, pattern := range []catalog.Name{to, {Namespace: to.Namespace, Name: "*"}, {Namespace: "*", Name: "*"}} {
			for _, key := range byDestination[pattern] {
				if delete(specs, key); c[key] != nil {
					specs[key] = *c[key]
				}
			}
		}
	}
}

// destination returns the destination of all calls that the change can affect, or "" if there isn't just one.
func (c Change) destination(s *state.Snapshot) (one string) {
	for key := range c {
		if one != "" && one != key.DestinationString() {
			return ""
		}
		if one == "" && routesElsewhere(s, key) {
			return ""
		}
		one = key.DestinationString()
	}
	return one
}

// Plan reports which calls made since the given time would be decided differently if change were applied to s. It returns the same errors
// as Report.
func (m *Memory) Plan(ctx context.Context, reader Reader, s *state.Snapshot, change Change, since time.Time) (client.Impact, error) {
	pairs, evidence, err := m.record(ctx, reader.WithPeerCalls(s, m.cfg.TrustDomain), flow.Window{Since: since, Destination: change.destination(s)})
	if err != nil {
		return client.Impact{}, err
	}
	impact := client.Impact{Breaks: []client.AffectedCall{}, Opens: []client.AffectedCall{}, Unsure: []client.AffectedCall{}, Evidence: evidence}
	comparison := Compare(s, s, m.cfg.TrustDomain, reader, time.Now())
	comparison.after.change = change.editor()
	lenient := 0
	for _, calls := range pairs {
		if comparison.load(calls[0].pair()); comparison.would.lenient {
			lenient += len(calls)
		}
		if comparison.same {
			continue
		}
		if !reader.sees(calls[0].pair()) {
			calls = reader.asCalled(calls, comparison.closed)
		}
		for _, c := range calls {
			if ctx.Err() != nil {
				return impact, ctx.Err()
			}
			comparison.weigh(&impact, &c)
		}
	}
	if lenient > 0 {
		impact.Notes = append(impact.Notes, fmt.Sprintf("%d calls have no intention and are allowed only while their namespace is in observe mode", lenient))
	}
	return impact, nil
}

// WithPeerCalls returns a reader that also sees the calls to the peer meshes' services that serve a local name that r sees. A preview
// without them would miss what a change breaks. Show them only under the local name, and without their methods and paths.
func (r Reader) WithPeerCalls(s *state.Snapshot, trustDomain string) Reader {
	localNames, wider := s.LocalNames(), r

	wider.Call = func(c *flow.Call) bool {
		return r.sees(pair{c.Source, c.Destination}) || slices.ContainsFunc(localNames[c.Destination], func(name catalog.Name) bool {
			return r.sees(pair{c.Source, spiffe.Service(trustDomain, name.Namespace, name.Name)})
		})
	}

	return wider
}

// asCalled merges the calls of a pair that r may not see into one call without a request, to the first of some local names that r
// sees. It returns nil if there is no such name.
func (r Reader) asCalled(calls []recorded, names []pair) []recorded {
	at := slices.IndexFunc(names, r.sees)
	if at < 0 {
		return nil
	}

	merged := recorded{Call: flow.Call{Source: names[at].source, Destination: names[at].destination}}

	for _, c := range calls {
		merged.count += c.count
		merged.use.Extend(c.use)
		merged.was[served] = merged.was[served] || c.passed()
	}

	return []recorded{merged}
}
