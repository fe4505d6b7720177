package flowhistory

import (
	"time"

	"github.com/meshd/meshd/proxy/flow"
)

// AllowedPairs returns each source and destination with an allowed call since a time. It queries no host, so it can lag by
// learnInterval.
func (m *Memory) AllowedPairs(since time.Time) []flow.Call {
	var pairs []flow.Call

	m.ledger.each(func(p pair, a *account) {
		for e, use := range a.entries {
			if (e.outcome == served || e.outcome == rejected) && use.Last >= since.Unix() {
				pairs = append(pairs, flow.Call{Source: p.source, Destination: p.destination})
				return
			}
		}
	})

	return pairs
}
