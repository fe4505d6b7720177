package alert

import (
	"context"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
)

// A target is an instance of an edge's destination.
type target struct{ node, instance string }

// attemptCounts holds each pair's calls to each instance.
type attemptCounts map[pair]map[target]*flow.Counts

// recallAttempts returns the attempts of a window that ends now. On error, it still has the hosts that responded.
func recallAttempts(
	ctx context.Context, hosts Hosts, window time.Duration, now time.Time, maxRows int,
) (attemptCounts, shortfall, error) {
	all, budget := attemptCounts{}, rowBudget{left: maxRows}
	q := tally.Ask(flow.Window{By: flow.ByInstance, Since: now.Add(-window)}, now)

	got, err := hosts.Scan(ctx, q, func(from, to spiffe.ID) tally.RowFunc {
		targets := all[pair{from, to}]
		if targets == nil && budget.left > 0 {
			targets = map[target]*flow.Counts{}
			all[pair{from, to}] = targets
		}

		return func(k *tally.Key, v *tally.Value) {
			if sum := atWithin(&budget, targets, target{k.Node, k.Instance}); sum != nil {
				sum.Add(v.Counts)
			}
		}
	})

	return all, shortfallOf(got, budget.exceeded), err
}

// attemptsByNode returns the edge's calls to each of the destination's nodes. Only a diagnosis needs them.
func (e *edge) attemptsByNode() map[string]*flow.Counts {
	nodes := map[string]*flow.Counts{}
	for to, counts := range e.attempts {
		at(nodes, to.node).Add(*counts)
	}

	return nodes
}
