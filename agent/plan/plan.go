// Package plan builds a host's proxy configuration (the plan) from its service definitions and its
// latest view of the catalog.
//
// Build is a pure function: the same inputs produce the same plan, in the same order. It never fails.
// Records that it cannot parse or use are omitted and reported as problems, and a missing record never
// allows more traffic. As a result, one bad record from another host cannot block policy updates on
// this one.
//
// Incremental produces the same plans, but repeats only the work that a change affects.
package plan

import (
	"fmt"
	"maps"
	"slices"

	"github.com/meshd/meshd/agent/ondemand"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy"
)

// MeshListener is the name of the listener for other proxies.
const MeshListener = "mesh"

// Inputs holds everything that a plan depends on.
type Inputs struct {
	TrustDomain string
	Bundle      ca.Bundle
	// Zone is the host's zone, or empty if it has none.
	Zone string
	// MeshListen is the host:port that the mesh listener binds to. An empty host means all addresses.
	MeshListen string
	// AccessLog is where the proxy writes its access log; see proxy.Config.
	AccessLog string
	// Limits are the proxy's limits; see proxy.Config.
	Limits proxy.Limits
	// Tracing is the proxy's tracing configuration.
	Tracing *proxy.Tracing
	// RouteMetrics enables the proxy's metrics for named routing rules.
	RouteMetrics bool
	// Definitions must be valid and contain no duplicate instances.
	Definitions []catalog.Definition
	View        *view.Snapshot
	// Uses are the calls that were seen without an upstream, sorted.
	Uses []ondemand.Use
	// Captured are the callers that need no upstream. Listing, which is derived from View, provides additional destinations for them.
	Captured []Captured
	Listing  *view.Listing
	// Adopted are the destinations that adoption stages add to Listing, sorted.
	Adopted []AdoptedAddress
	// Routed are the local services to which callers may still be redirected, even if their adoption was just deleted.
	Routed []catalog.Name
	// Offline is set while the agent has no connection to a server.
	Offline bool
	// SwappedPorts is as in proxy.Config.
	SwappedPorts []string
	// Dialed has the values of proxy.Inbound.Dialed, by server name.
	Dialed map[string]*proxy.DialedAddresses
	// Places describe where the instances run, keyed by "namespace/service/id".
	Places map[string]Place
	// Departed are the services that recently lost their last port on this host.
	Departed []catalog.Name
}

// Problem describes something that was omitted from the plan, and why.
type Problem struct {
	// Where is the name of the listener, cluster or policy. It is a key, so messages use Text.
	Where string `json:"where"`
	What  string `json:"what"`
	// Waiting is set if the definition is new and the problem will clear when a server responds.
	Waiting bool `json:"waiting,omitempty"`
	// Missing is the upstream that is not registered, if that is the problem.
	Missing catalog.Name `json:"-"`
}

// Text returns the problem as a message for users.
func (p Problem) Text() string { return proxy.Describe(p.Where) + ": " + p.What }

// Subject identifies the problem in an alert's ID.
func (p Problem) Subject() string { return proxy.Slug(p.Where) }

// Topics returns the topics that a host with these definitions needs, sorted.
func Topics(definitions []catalog.Definition) []view.Topic {
	topics := map[view.Topic]bool{view.Roots(): true, view.Bundles(): true, view.Node(): true, view.Servers(): true}
	for _, d := range definitions {
		if source.HasPorts(&d) {
			topics[view.Intentions(d.Ref())], topics[view.Traffic(d.Ref())] = true, true
		}
		if d.Gateway != nil {
			topics[view.Gateway(d.Ref())] = true
		}
		for _, u := range d.Upstreams {
			topics[view.UpstreamOf(d.Ref(), u)] = true
		}
		if d.MeshGateway != nil {
			topics[view.Exports(d.Ref())] = true
		}
	}
	return slices.SortedFunc(maps.Keys(topics), view.Topic.Compare)
}

func newBuilder(g *graph, in Inputs) *builder {
	return &builder{
		in: in, graph: g, view: g.view, listeners: map[string]proxy.Listener{}, inbounds: map[string]proxy.Inbound{},
		clusters: map[string]proxy.Cluster{}, policies: map[catalog.Name]proxy.Policy{},
		bound: map[string]string{}, read: map[records]traffic.Specs{}, called: map[string]bool{},
		unreadable: map[records]bool{},
		gateways:   map[string]proxy.Gateway{}, members: map[string]memberSource{}, aliases: map[catalog.Name][]portAlias{},
	}
}

// layOutServices returns the part of the plan that belongs to some services, without members and intentions; see section.
func layOutServices(b *builder) proxy.Config {
	definitions := b.in.Definitions

	for _, d := range definitions {
		served := b.withAlias(d)
		b.inbound(served)
		b.callee(served)
		b.gateway(d)
	}

	b.shareAliasPolicies(definitions)

	for _, d := range definitions {
		for _, u := range d.Upstreams {
			b.upstream(d, u)
		}
	}

	b.captured()
	b.summary.ingresses = b.ingresses(definitions)

	for _, name := range slices.SortedFunc(maps.Keys(b.policies), catalog.Name.Compare) {
		b.remotes(name)
	}

	b.summary.egress = b.forwardProxies(definitions)
	b.summary.roles, b.summary.gateways = usedRoles(b), b.gateways

	return b.lists()
}

// layOutHost is like layOutServices, for the rest of the plan. The other sections must be up to date.
func layOutHost(b *builder, inc *Incremental) proxy.Config {
	var total summary
	var stale []ca.Hash
	var gatewayDefinitions []catalog.Definition

	serves := false
	b.sections = inc.order

	for _, s := range inc.order {
		total.egress, total.roles = total.egress.or(s.layout.summary.egress), total.roles.or(s.layout.summary.roles)
		stale = append(stale, s.config.StaleCallers...)
		serves = serves || len(s.config.Inbounds) > 0
	}

	if s := inc.services[catalog.Name{}]; s != nil {
		gatewayDefinitions, total.ingresses = s.in.Definitions, slices.Clone(s.layout.summary.ingresses)
		b.gateways = s.layout.summary.gateways
	}

	rules := b.egress(total.egress, inc.hasPolicy)
	if serves {
		b.listeners[MeshListener] = proxy.Listener{Name: MeshListener, Kind: proxy.ListenMesh, Address: b.in.MeshListen}
	}

	b.gatewayListeners(gatewayDefinitions)
	others, exports := b.peering(gatewayDefinitions)
	b.ingressListeners(total.ingresses)

	drains, problems := memo(b, "drains", view.Node(), readDrains)
	b.problems = append(b.problems, problems...)

	config := b.lists()
	config.TrustDomain, config.Zone, config.AccessLog, config.Limits = b.in.TrustDomain, b.in.Zone, b.in.AccessLog, b.in.Limits
	config.Tracing, config.RouteMetrics, config.SwappedPorts = b.in.Tracing, b.in.RouteMetrics, b.in.SwappedPorts
	config.Peers, config.Exports, config.Egress, config.Drains = others, exports, rules, drains
	config.StaleCallers = sortedKeys(append(stale, config.StaleCallers...))
	config.Roles = hostRoles(b, total.roles.or(usedRoles(b)))

	keepDeparted(b, &config, inc.hasPolicy)

	return config
}

// lists returns a plan with what the builder has collected.
func (b *builder) lists() proxy.Config {
	config := proxy.Config{
		Listeners: sorted(b.listeners), Inbounds: sorted(b.inbounds), Clusters: sorted(b.clusters), Gateways: sorted(b.gateways),
		StaleCallers: staleCallers(b.view, b.policies),
	}

	for _, name := range slices.SortedFunc(maps.Keys(b.policies), catalog.Name.Compare) {
		config.Policies = append(config.Policies, b.policies[name])
	}

	return config
}

func sorted[T any](m map[string]T) []T {
	if len(m) == 0 {
		return nil
	}
	all := make([]T, 0, len(m))
	for _, name := range slices.Sorted(maps.Keys(m)) {
		all = append(all, m[name])
	}
	return all
}

// builder is the state of one computation. Only a layout's builder has the maps, and its section's services.
type builder struct {
	// in lacks View, Listing and Offline, which must be read through view.
	in    Inputs
	view  *reader
	graph *graph

	members   map[string]memberSource // by cluster
	aliases   map[catalog.Name][]portAlias
	listeners map[string]proxy.Listener
	inbounds  map[string]proxy.Inbound
	clusters  map[string]proxy.Cluster
	gateways  map[string]proxy.Gateway
	policies  map[catalog.Name]proxy.Policy
	bound     map[string]string // address → listener
	read      map[records]traffic.Specs
	// unreadable marks the services in read whose route or policy can't be parsed.
	unreadable map[records]bool
	called     map[string]bool // the clusters that an upstream names
	problems   []Problem
	summary    summary
	// sections are the sections of the services. Only the host's layout has them.
	sections []*section
}

func (b *builder) problem(where, format string, args ...any) {
	b.problems = append(b.problems, Problem{Where: where, What: fmt.Sprintf(format, args...)})
}

// missingUpstream returns the problem for an upstream that is not registered. format has one verb, for its name.
func missingUpstream(where string, upstream catalog.Name, format string) Problem {
	return Problem{Where: where, What: fmt.Sprintf(format, upstream), Missing: upstream}
}

func (b *builder) waiting(where, format string, args ...any) {
	b.problem(where, format, args...)
	b.problems[len(b.problems)-1].Waiting = true
}

func (b *builder) identity(n catalog.Name) spiffe.ID {
	return spiffe.Service(b.in.TrustDomain, n.Namespace, n.Name)
}
