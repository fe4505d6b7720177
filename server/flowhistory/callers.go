package flowhistory

import (
	"context"
	"fmt"
	"iter"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
)

// ledgerLag is how far back calls may still be missing from the ledger. It is short enough that only the hosts of a service and its callers
// are queried.
const ledgerLag = learnInterval + 30*time.Second

// Callers returns the services in this mesh that have called a service in the last day. The service's own hosts know them even if the
// callers' hosts are unreachable. It returns false if the query fails or none of the service's hosts responds.
func (m *Memory) Callers(ctx context.Context, service catalog.Name) (map[catalog.Name]bool, bool) {
	now := time.Now()
	q := tally.Ask(flow.Window{By: flow.ByEdge, Destination: service.String(), Since: now.Add(-ledgerLag)}, now)
	got, err := m.cfg.Recall(ctx, q)
	known := false
	for key := range m.cfg.State.Snapshot().InstancesOf(service) {
		remark, answered := got.Answered[key.Node]
		known = known || answered && remark.Missing == ""
	}
	if err != nil || !known {
		return nil, false
	}
	callers := map[catalog.Name]bool{}
	note := func(p pair) {
		if p.source.TrustDomain == m.cfg.TrustDomain {
			callers[flow.Service(p.source)] = true
		}
	}
	for k := range got.Table {
		note(pair{k.Source, k.Destination})
	}
	m.ledger.between(q.Source, q.Destination, func(p pair, a *account) {
		if a.use.Last >= now.Add(-flow.CountsKept).Unix() {
			note(p)
		}
	})
	return callers, true
}

// ReportAllowed is like Report for a window about one service, but includes only sources that an intention may allow. Any host can report
// errors for its own services, and that must not roll back another team's release.
func (m *Memory) ReportAllowed(ctx context.Context, w flow.Window) (flow.Report, error) {
	service, err := catalog.ParseName(w.Destination)
	if err != nil {
		return flow.Report{}, fmt.Errorf("%w: destination: %w", flow.ErrQuery, err)
	}
	policy, _ := m.cfg.State.Snapshot().Policy(m.cfg.TrustDomain, service) // nil allows no source
	return m.ReportTo(ctx, Reader{Call: func(c *flow.Call) bool { return policy.MayAllow(c.Source) }}, w)
}

// Served yields the source and destination of the calls that were served since a time, or are still open. It doesn't query the hosts, so
// the last minute may be missing.
func (m *Memory) Served(since time.Time) iter.Seq2[spiffe.ID, spiffe.ID] {
	var pairs []pair
	m.ledger.each(func(p pair, a *account) {
		for e, use := range a.entries {
			if e.outcome == served && use.Last >= since.Unix() {
				pairs = append(pairs, p)
				return
			}
		}
	})
	return func(yield func(source, destination spiffe.ID) bool) {
		for _, p := range pairs {
			if !yield(p.source, p.destination) {
				return
			}
		}
	}
}
