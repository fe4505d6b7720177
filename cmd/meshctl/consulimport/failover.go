package consulimport

import (
	"cmp"
	"slices"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/internal/platform/consul"
)

// failover gives each destination of a service's calls the failover that its own resolver defines.
func (t *translator) failover(p *traffic.ServicePolicy, resolver consul.Object, route traffic.Route) {
	own := p.Ref()

	// The plain list needs no feature level 8, and is exact if the service has only one destination. An older agent
	// would skip another service's subset in it, if a subset rule defines that subset.
	if len(route.Rules) == 0 && slices.Equal(resolver.Object("Failover").Keys(), []string{"*"}) {
		backends := t.failoverOf(own, t.withDefaultSubset(target{service: own}))
		if !slices.ContainsFunc(backends, func(b traffic.Backend) bool { return b.Service != "" && b.Subset != "" }) {
			p.Failover = backends
			return
		}
	}

	seen := map[target]bool{}

	for _, from := range failoverSources(resolver, route) {
		from = t.withDefaultSubset(from)
		if seen[from] {
			continue
		}

		seen[from] = true

		if to := t.failoverOf(own, from); len(to) > 0 {
			p.FailoverRules = append(p.FailoverRules, traffic.FailoverRule{From: t.backend(own, from), To: to})
		}
	}
}

// failoverSources returns a route's destinations, followed by the service itself and its subsets.
func failoverSources(resolver consul.Object, route traffic.Route) (all []target) {
	for _, rule := range route.Rules {
		for _, d := range rule.To {
			service, _ := catalog.ParseName(cmp.Or(d.Service, route.Ref().String())) // the route is valid
			all = append(all, target{service, d.Subset})
		}
	}

	all = append(all, target{service: route.Ref()})
	for _, subset := range resolver.Object("Subsets").Keys() {
		all = append(all, target{route.Ref(), subset})
	}

	return all
}

func (t *translator) withDefaultSubset(to target) target {
	to.subset = cmp.Or(to.subset, t.lookup(api.ServiceResolver, to.service).Text("DefaultSubset"))

	return to
}

// failoverOf returns a target's failover, as backends for the policy of own. As in Consul, a subset's entry replaces
// the one for "*", and the failover of a failover target isn't followed.
func (t *translator) failoverOf(own catalog.Name, from target) (backends []traffic.Backend) {
	all := t.lookup(api.ServiceResolver, from.service).Object("Failover")

	key := "*"
	if slices.Contains(all.Keys(), from.subset) {
		key = from.subset
	}

	entry := all.Object(key)
	if !entry.Exists() {
		return nil
	}

	targets := entry.Objects("Targets")
	if len(targets) == 0 {
		targets = []consul.Object{entry}
	}

	for _, one := range targets {
		if t.isRemote(one) {
			continue
		}

		to := t.target(one, from.service)
		if to.service == from.service {
			to.subset = cmp.Or(to.subset, from.subset)
		}

		to = t.withDefaultSubset(t.resolve(to, one))
		if b := t.backend(own, to); to != from && !slices.Contains(backends, b) {
			backends = append(backends, b)
		}
	}

	return backends
}
