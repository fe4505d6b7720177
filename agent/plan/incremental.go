package plan

import (
	"reflect"
	"slices"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
)

// Incremental builds successive plans for one host, and recomputes only what their inputs change. The zero value is ready to use. It
// is not safe for concurrent use.
//
// A plan has two stages. The layout decides which listeners, inbounds, clusters and policies exist, and their settings. Each cluster's
// members and each policy's intentions change far more often, so they are computed separately and filled in.
type Incremental struct {
	graph  *graph
	local  Inputs // the untracked inputs of layout
	layout layout
	config proxy.Config
}

// layout is a plan without members and intentions.
type layout struct {
	dependencies node
	config       proxy.Config
	problems     []Problem
	// members and policies are parallel to the lists in config. A cluster that needs no members has a nil node.
	members, policies []*node
	aliases           map[catalog.Name][]portAlias
}

// Build returns the plan, and its problems. The lists of the plan are sorted by name.
func Build(in Inputs) (proxy.Config, []Problem) { return new(Incremental).Build(in) }

// Build returns the same as the function Build. Unchanged parts share their memory with the previous plan, so the caller must modify
// neither the inputs nor the results.
func (inc *Incremental) Build(in Inputs) (proxy.Config, []Problem) {
	// Fields are cleared rather than copied, so that a change to a new one rebuilds everything.
	local := in
	local.View, local.Listing = nil, nil
	local.Offline, local.Bundle = false, ca.Bundle{}

	settings := local
	settings.Definitions, settings.Places, settings.Departed = nil, nil, nil
	settings.SwappedPorts, settings.Dialed, settings.Routed = nil, nil, nil
	settings.Uses, settings.Captured, settings.Adopted = nil, nil, nil

	first := inc.graph == nil || !reflect.DeepEqual(settings, inc.graph.settings)
	if first {
		inc.graph = newGraph(settings)
	}

	localChanged := first || !reflect.DeepEqual(local, inc.local)
	viewChanged := inc.graph.view.advance(in)
	inc.local = local

	switch {
	case localChanged || viewChanged && inc.graph.outdated(&inc.layout.dependencies):
		inc.layout = newLayout(inc.graph, local)
		inc.fillAll()
		inc.graph.sweep()
	case viewChanged:
		inc.config.Clusters = refill(inc.graph, inc.config.Clusters, inc.layout.members, inc.layout.cluster)
		inc.config.Policies = refill(inc.graph, inc.config.Policies, inc.layout.policies, inc.layout.policy)
		inc.graph.sweep()
	}

	inc.config.Position = in.View.Position()
	if !inc.config.Bundle.Equal(in.Bundle) {
		inc.config.Bundle = in.Bundle
	}

	return inc.config, inc.layout.problems
}

func newLayout(g *graph, local Inputs) (l layout) {
	b := newBuilder(g, local)
	g.record(&l.dependencies, func() { l.config = layOut(b) })

	l.problems = slices.Clip(b.problems)
	l.aliases = b.aliases
	l.members = make([]*node, len(l.config.Clusters))

	for i := range l.members {
		if from, ok := b.members[l.config.Clusters[i].Name]; ok {
			l.members[i] = nodeFor(g, "members", from, readMembers)
		}
	}

	for _, policy := range l.config.Policies {
		l.policies = append(l.policies, nodeFor(g, "policy", policy.Service, readPolicy))
	}

	return l
}

func (l *layout) cluster(i int) proxy.Cluster {
	if l.members[i] == nil {
		return l.config.Clusters[i]
	}

	return valueOf[members](l.members[i]).fill(l.config.Clusters[i])
}

func (l *layout) policy(i int) proxy.Policy {
	policy := l.config.Policies[i]
	stored := valueOf[proxy.Policy](l.policies[i])

	policy.Facts = stored.Facts
	policy.Intentions = withAliases(stored.Intentions, l.aliases[policy.Service])
	policy.Observed = withAliases(stored.Observed, l.aliases[policy.Service])

	return policy
}

// refill replaces the elements whose nodes have changed, in a copy of list. It returns list itself if there are none.
func refill[T any](g *graph, list []T, nodes []*node, element func(int) T) []T {
	copied := false

	for i, n := range nodes {
		if n == nil || !g.refresh(n) {
			continue
		}

		if !copied {
			list = slices.Clone(list)
			copied = true
		}

		list[i] = element(i)
	}

	return list
}

// fillAll makes the plan for a new layout.
func (inc *Incremental) fillAll() {
	before, next := inc.config, inc.layout.config
	next.Bundle = before.Bundle

	next.Clusters = slices.Clone(next.Clusters)
	for i := range next.Clusters {
		next.Clusters[i] = inc.layout.cluster(i)
	}

	next.Policies = slices.Clone(next.Policies)
	for i := range next.Policies {
		next.Policies[i] = inc.layout.policy(i)
	}

	next.Clusters = reuseEach(before.Clusters, next.Clusters, func(c *proxy.Cluster) string { return c.Name })
	next.Policies = reuseEach(before.Policies, next.Policies, func(p *proxy.Policy) catalog.Name { return p.Service })
	next.Listeners = reuseEach(before.Listeners, next.Listeners, func(l *proxy.Listener) string { return l.Name })
	next.Inbounds = reuseEach(before.Inbounds, next.Inbounds, func(in *proxy.Inbound) string { return in.ServerName })
	next.Gateways = reuseEach(before.Gateways, next.Gateways, func(g *proxy.Gateway) catalog.Name { return g.Spec.Ref() })
	next.Exports = reuseEach(before.Exports, next.Exports, func(e *proxy.Export) catalog.Name { return e.Service })
	next.Peers = reuse(before.Peers, next.Peers)
	next.Egress = reuse(before.Egress, next.Egress)
	next.StaleCallers = reuse(before.StaleCallers, next.StaleCallers)
	next.Roles = reuse(before.Roles, next.Roles)

	inc.config = next
}

func reuse[T any](before, next T) T {
	if reflect.DeepEqual(before, next) {
		return before
	}

	return next
}

// reuseEach replaces the unchanged elements of next with those in before. It returns before if the lists are equal.
func reuseEach[T any, Name comparable](before, next []T, name func(*T) Name) []T {
	indexes := make(map[Name]int, len(before))
	for i := range before {
		indexes[name(&before[i])] = i
	}

	equal := len(next) > 0 && len(before) == len(next)

	for i := range next {
		old, existed := indexes[name(&next[i])]

		unchanged := existed && reflect.DeepEqual(&before[old], &next[i])
		if unchanged {
			next[i] = before[old]
		}

		equal = equal && unchanged && old == i
	}

	if equal {
		return before
	}

	return next
}
