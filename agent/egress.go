package agent

import (
	"bytes"
	"context"
	"maps"
	"slices"

	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/changes"
)

// egressRules is the source of services whose egress rules name this node as an egress gateway. Gateways are
// registered as instances, so they are load balanced, drained and monitored like any other.
type egressRules struct {
	source.Latest
	node string
	view *view.View
}

// Name implements source.Source.
func (*egressRules) Name() string { return "egress" }

// Run implements source.Source.
func (g *egressRules) Run(ctx context.Context) error {
	var seen map[string][]byte
	return changes.Follow(func(context.Context) {
		now := g.view.Snapshot()
		items := maps.Collect(now.Items(view.Egress()))
		if seen != nil && maps.EqualFunc(seen, items, bytes.Equal) {
			return
		}
		seen = items
		var state source.State
		gateways := catalog.EgressGateways(plan.EgressRules(now))
		for _, name := range slices.SortedFunc(maps.Keys(gateways), catalog.Name.Compare) {
			if slices.Contains(gateways[name], g.node) {
				// The host and port are for display only: each call specifies its own.
				d := catalog.Definition{Namespace: name.Namespace, Name: name.Name, External: catalog.EgressHost, Port: 443}
				state.Services = append(state.Services, source.Service{Definition: d, Origin: "egress rules", Egress: true})
			}
		}
		g.Publish(state)
	}, g.view.SettingsChanged)(ctx)
}
