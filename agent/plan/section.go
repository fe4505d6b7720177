package plan

import (
	"maps"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
)

// section is the part of a plan that belongs to one service, to the gateways, or to the host. It has its own graph, so a change to one
// section never visits the others.
//
// A section has two stages. The layout decides which listeners, inbounds, clusters and policies exist, and their settings. Each cluster's
// members and each policy's intentions change far more often, so they are computed separately and filled in.
type section struct {
	name  catalog.Name
	graph *graph

	// own is the section's share of the untracked inputs.
	own ownInputs
	// in is all untracked inputs of the layout. Its definitions are sorted, and have their defaults applied.
	in Inputs
	// claims are the addresses of the section's listeners. taken has those that belong to other sections, as in builder.bound.
	claims []addressClaim
	taken  map[string]string
	// stale is set if any untracked input has changed since the layout was made.
	stale bool

	layout layout
	config proxy.Config
}

// layout is a section without members and intentions.
type layout struct {
	dependencies node
	config       proxy.Config
	problems     []Problem
	summary      summary
	// members and policies are parallel to the lists in config. A cluster that needs no members has a nil node.
	members, policies []*node
	aliases           map[catalog.Name][]portAlias
}

// summary is what the host's section needs to know about another one, besides its plan.
type summary struct {
	egress    egressUse
	roles     roleUse
	gateways  map[string]proxy.Gateway
	ingresses []Place
}

// update recomputes what has changed, and reports whether that includes the layout.
func (s *section) update(layOut func(*graph) layout) bool {
	defer s.graph.sweep()

	if !s.stale && !s.graph.outdated(&s.layout.dependencies) {
		s.config.Clusters = refill(s.graph, s.config.Clusters, s.layout.members, s.layout.cluster)
		s.config.Policies = refill(s.graph, s.config.Policies, s.layout.policies, s.layout.policy)

		return false
	}

	s.layout, s.stale = layOut(s.graph), false
	s.config = s.layout.config

	s.config.Clusters = slices.Clone(s.config.Clusters)
	for i := range s.config.Clusters {
		s.config.Clusters[i] = s.layout.cluster(i)
	}

	s.config.Policies = slices.Clone(s.config.Policies)
	for i := range s.config.Policies {
		s.config.Policies[i] = s.layout.policy(i)
	}

	return true
}

// layOut returns the layout of a section that has services.
func (s *section) layOut(g *graph) layout {
	return newLayout(g, s.in, func(b *builder) proxy.Config {
		maps.Copy(b.bound, s.taken)
		return layOutServices(b)
	})
}

func newLayout(g *graph, local Inputs, layOut func(*builder) proxy.Config) (l layout) {
	b := newBuilder(g, local)
	g.record(&l.dependencies, func() { l.config = layOut(b) })

	l.problems, l.aliases, l.summary = slices.Clip(b.problems), b.aliases, b.summary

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
