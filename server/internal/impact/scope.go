package impact

import (
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/state"
)

const wildcard = "*"

var everything = catalog.Name{Namespace: wildcard, Name: wildcard}

// patterns is a set of service names, which may have wildcards.
type patterns map[catalog.Name]bool

func (p patterns) cover(name catalog.Name) bool {
	return p[name] || p[catalog.Name{Namespace: name.Namespace, Name: wildcard}] || p[everything]
}

// filter returns the narrowest destination for a traffic query that covers all patterns.
func (p patterns) filter() string {
	var all catalog.Name

	for name := range p {
		switch {
		case name == everything, !all.IsZero() && all.Namespace != name.Namespace:
			return ""
		case all.IsZero():
			all = name
		default:
			all.Name = wildcard
		}
	}

	return all.Namespace + "/" + all.Name
}

// services returns the names, or nil if any has a wildcard.
func (p patterns) services() (names []catalog.Name) {
	for name := range p {
		if name.Name == wildcard {
			return nil
		}

		names = append(names, name)
	}

	return names
}

// A scope holds what a change may restrict, so that the analysis skips all other calls.
type scope struct {
	// destinations are the services whose calls are checked. For those in routes, the check includes routing and instances.
	destinations, routes patterns
	// access holds the destinations whose intentions change in a way that can capture or deny a direct call.
	access patterns

	// redirected lists the nodes whose direct callers the change may start to deny or refuse.
	redirected []string
	// adoptions is set if an adoption or a node's addresses change.
	adoptions bool

	// withdrawn holds the services that lose an instance on a connected node. It is true if the node stays in the mesh.
	withdrawn map[catalog.Name]bool
	// closing holds the services of the instances whose drain closes their open sessions. closingMeshGateway is set if one is a mesh gateway.
	closing            patterns
	closingMeshGateway bool
	// noMeshGateway is set if the last mesh gateway is lost.
	noMeshGateway bool

	// These hold the reasons why calls may fail: by egress service, by the caller's trust domain, and by JWT provider.
	egress    map[catalog.Name]loss
	domains   map[string]loss
	providers map[string]loss
	// sites holds the lost sites of gateways, by gateway and the service that the site forwarded to.
	sites map[[2]catalog.Name]loss
}

func newScope() scope {
	return scope{
		destinations: patterns{}, routes: patterns{}, access: patterns{}, closing: patterns{}, withdrawn: map[catalog.Name]bool{},
		egress: map[catalog.Name]loss{}, domains: map[string]loss{}, providers: map[string]loss{}, sites: map[[2]catalog.Name]loss{},
	}
}

// reroute marks a service whose calls may take another way, or find no instance.
func (s *scope) reroute(service catalog.Name) {
	s.destinations[service], s.routes[service] = true, true
}

// includeRouteTargets adds the targets of the routes and failovers in scope, because calls are recorded under the service that
// receives them.
func (a *analysis) includeRouteTargets() {
	var senders []catalog.Name
	for pattern := range a.scope.destinations {
		senders = append(senders, a.before.ConfiguredNames(pattern)...)
	}

	for _, sender := range senders {
		specs := state.Specs(a.before)(sender)
		targets := slices.Concat(specs.Route.Others(), specs.Policy.Others())

		for _, ref := range a.before.PeerServices(sender) {
			targets = append(targets, ref.Service)
		}

		for _, target := range targets {
			a.scope.destinations[target] = true
			if a.scope.routes.cover(sender) {
				a.scope.routes[target] = true
			}
		}
	}
}
