package flowhistory

import (
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/state"
)

// Dependencies returns the services of this mesh that the selected ones have called since a time, directly or through other services.
// Failed and denied calls count, and so do the names whose routes lead to a dependency. It follows only the calls that the reader may
// see. It queries no host, so it can lag by learnInterval.
func (m *Memory) Dependencies(reader Reader, s *state.Snapshot, selected func(catalog.Name) bool, since time.Time) map[catalog.Name]bool {
	var pairs []pair
	m.ledger.each(func(p pair, a *account) {
		if p.source.TrustDomain == m.cfg.TrustDomain && a.use.Last >= since.Unix() {
			pairs = append(pairs, p)
		}
	})

	var pending []spiffe.ID
	calls := map[spiffe.ID][]pair{}
	for _, p := range pairs {
		if calls[p.source] == nil && selected(flow.Service(p.source)) {
			pending = append(pending, p.source)
		}
		calls[p.source] = append(calls[p.source], p)
	}

	routes := judge{state: s, trustDomain: m.cfg.TrustDomain, now: time.Now()}
	found := map[catalog.Name]bool{}

	for len(pending) > 0 {
		caller := pending[0]
		pending = pending[1:]

		for _, p := range calls[caller] {
			if !reader.sees(p) {
				continue
			}

			for _, name := range routes.sendersTo(p.destination) {
				found[name] = true
			}
			if p.destination.TrustDomain == m.cfg.TrustDomain {
				found[flow.Service(p.destination)] = true
				pending = append(pending, p.destination)
			}
		}

		delete(calls, caller) // calls can form a cycle
	}

	return found
}
