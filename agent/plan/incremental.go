package plan

import (
	"cmp"
	"reflect"
	"slices"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/listdiff"
	"github.com/meshd/meshd/proxy"
)

// Incremental builds successive plans for one host, and recomputes only what their inputs change. The zero value is ready to use. It
// is not safe for concurrent use.
//
// Each service has its own section of the plan, and the host has one for everything else.
type Incremental struct {
	shared *sharedInputs
	local  Inputs // the untracked inputs of the sections

	// services has the sections by service. Gateways compete for names, so they share the section of the zero name.
	services map[catalog.Name]*section
	order    []*section // services, sorted
	host     *section

	gateways  map[catalog.Name]bool // the services in the gateways' section
	addresses addresses

	listeners merged[proxy.Listener]
	inbounds  merged[proxy.Inbound]
	clusters  merged[proxy.Cluster]
	policies  merged[proxy.Policy]

	config   proxy.Config
	problems []Problem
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

	settings := commonInputs(local)
	settings.Adopted, settings.Routed, settings.Dialed = nil, nil, nil

	first := inc.shared == nil || !reflect.DeepEqual(settings, inc.shared.settings)
	if first {
		*inc = Incremental{
			shared:   newSharedInputs(settings, in),
			services: map[catalog.Name]*section{}, gateways: map[catalog.Name]bool{}, addresses: addresses{},
		}
		inc.host = &section{graph: newGraph(inc.shared), stale: true}
	}

	inc.shared.advance(in)

	if first || !listdiff.Identical(local.Definitions, inc.local.Definitions) || !reflect.DeepEqual(local, inc.local) {
		inc.distribute(local)
	}

	for _, s := range inc.order {
		if inc.update(s, s.layOut) {
			inc.host.stale = true
		}
	}

	if inc.update(inc.host, inc.layOutHost) {
		inc.collectSettings()
	}

	inc.config.Listeners, inc.config.Inbounds = inc.listeners.commit(listenerName), inc.inbounds.commit(inboundName)
	inc.config.Clusters, inc.config.Policies = inc.clusters.commit(clusterName), inc.policies.commit(policyName)
	inc.config.Position = in.View.Position()

	if !inc.config.Bundle.Equal(in.Bundle) {
		inc.config.Bundle = in.Bundle
	}

	return inc.config, inc.problems
}

// hostInputs returns the untracked inputs that the host's section depends on.
func hostInputs(local Inputs) Inputs {
	local.Definitions, local.Places, local.Uses, local.Captured = nil, nil, nil, nil

	return local
}

// commonInputs returns the untracked inputs that all sections depend on.
func commonInputs(local Inputs) Inputs {
	local = hostInputs(local)
	local.Departed, local.SwappedPorts = nil, nil

	return local
}

// update brings a section and its part of the plan up to date, and reports whether it has a new layout.
func (inc *Incremental) update(s *section, layOut func(*graph) layout) bool {
	if !s.stale && s.graph.view.affected != inc.shared.round {
		return false
	}

	before := s.config
	laidOut := s.update(layOut)
	inc.replace(&before, &s.config)

	return laidOut
}

func (inc *Incremental) replace(before, after *proxy.Config) {
	inc.listeners.replace(before.Listeners, after.Listeners, listenerName)
	inc.inbounds.replace(before.Inbounds, after.Inbounds, inboundName)
	inc.clusters.replace(before.Clusters, after.Clusters, clusterName)
	inc.policies.replace(before.Policies, after.Policies, policyName)
}

// collectSettings takes everything but the merged lists from the host's section, and collects the problems.
func (inc *Incremental) collectSettings() {
	before, next := inc.config, inc.host.config

	next.Bundle = before.Bundle
	next.Gateways = reuse(before.Gateways, next.Gateways)
	next.Exports = reuse(before.Exports, next.Exports)
	next.Peers = reuse(before.Peers, next.Peers)
	next.Egress = reuse(before.Egress, next.Egress)
	next.StaleCallers = reuse(before.StaleCallers, next.StaleCallers)
	next.Roles = reuse(before.Roles, next.Roles)
	inc.config = next

	var problems []Problem
	for _, s := range inc.order {
		problems = append(problems, s.layout.problems...)
	}

	inc.problems = slices.Clip(append(problems, inc.host.layout.problems...))
}

func reuse[T any](before, next T) T {
	if reflect.DeepEqual(before, next) {
		return before
	}

	return next
}

// hasPolicy reports whether a service's own section has its policy.
func (inc *Incremental) hasPolicy(service catalog.Name) bool {
	s := cmp.Or(inc.services[service], inc.services[catalog.Name{}])

	return s != nil && slices.ContainsFunc(s.config.Policies, func(p proxy.Policy) bool { return p.Service == service })
}

// layOutHost returns the layout of what belongs to no single service, or depends on all of them.
func (inc *Incremental) layOutHost(g *graph) layout {
	return newLayout(g, hostInputs(inc.local), func(b *builder) proxy.Config { return layOutHost(b, inc) })
}
