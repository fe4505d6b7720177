package impact

import (
	"fmt"
	"reflect"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/gateway"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

func (a *analysis) servicePolicy(service catalog.Name, old, next *traffic.ServicePolicy) {
	a.scope.reroute(service)

	if !a.may(acl.Read, acl.Service, service) {
		return
	}

	was, would, name := orZero(old), orZero(next), service.Short()

	switch authorizer := was.ExtAuthz; {
	case authorizer == nil:
	case would.ExtAuthz == nil:
		a.unprotected(name, "removes the authorizer %s from %s", authorizer.Where(), name)
	case narrows(authorizer.Ports, would.ExtAuthz.Ports), narrows(authorizer.Paths, would.ExtAuthz.Paths),
		loses(would.ExtAuthz.ExceptPaths, authorizer.ExceptPaths):
		a.unprotected(name, "exempts some requests to %s from the authorizer %s", name, authorizer.Where())
	}

	for _, filter := range was.Filters {
		kept := func(f traffic.Filter) bool { return f.Name == filter.Name && !narrows(filter.Ports, f.Ports) }
		if !slices.ContainsFunc(would.Filters, kept) {
			a.unprotected(name, "removes the filter %s from %s", filter.Name, name)
		}
	}

	if was.RateLimitService != nil && would.RateLimitService == nil {
		a.unprotected(name, "removes the rate limit service %s from %s", was.RateLimitService.Where(), name)
	}
	if was.TLSOrigination != nil && would.TLSOrigination == nil {
		a.unprotected(name, "removes TLS from the connections to the instances of %s", name)
	}

	unlimited := func(port string) bool { return was.For(port).RateLimit != nil && would.For(port).RateLimit == nil }
	if unlimited("") || slices.ContainsFunc(was.Ports, func(port traffic.PortSettings) bool { return unlimited(port.Name) }) {
		a.unprotected(name, "removes the rate limit from %s", name)
	}
}

// narrows reports whether a selection loses anything. An empty one selects everything.
func narrows(old, next []string) bool { return len(next) > 0 && (len(old) == 0 || loses(old, next)) }

// An entrance is one host name on one listener of a gateway.
type entrance struct {
	host     string
	port     uint16
	protocol gateway.Protocol
}

func (e entrance) String() string { return fmt.Sprintf("%s on port %d", e.host, e.port) }

func entrancesOf(g *gateway.Gateway, site *gateway.Site) (entrances []entrance) {
	for i := range g.Listeners {
		for _, host := range site.Names() {
			if listener := &g.Listeners[i]; site.On(listener) {
				entrances = append(entrances, entrance{host, listener.Port, listener.Protocol})
			}
		}
	}

	return entrances
}

// sitesOf indexes a gateway's sites by their entrances.
func sitesOf(g gateway.Gateway) map[entrance]*gateway.Site {
	sites := map[entrance]*gateway.Site{}

	for i := range g.Sites {
		for _, e := range entrancesOf(&g, &g.Sites[i]) {
			sites[e] = &g.Sites[i]
		}
	}

	return sites
}

// siteAt returns the site with the most specific host name that covers an entrance, or nil.
func siteAt(sites map[entrance]*gateway.Site, e entrance) *gateway.Site {
	for rest, more := e.host, true; more && sites[e] == nil; {
		if _, rest, more = strings.Cut(rest, "."); more {
			e.host = "*." + rest
		} else {
			e.host = gateway.AnyHost
		}
	}

	return sites[e]
}

func servicesOf(name catalog.Name, site *gateway.Site) []catalog.Name {
	return gateway.Gateway{Namespace: name.Namespace, Name: name.Name, Sites: []gateway.Site{*site}}.Services()
}

func usesProvider(site *gateway.Site, provider string) bool {
	return slices.ContainsFunc(site.Access, func(rule gateway.Access) bool { return rule.JWT != nil && rule.JWT.Provider == provider })
}

func (a *analysis) gateway(name catalog.Name, old, next *gateway.Gateway) {
	was, would := orZero(old), orZero(next)
	oldSites, newSites := sitesOf(was), sitesOf(would)

	for i := range would.Sites {
		for _, e := range entrancesOf(&would, &would.Sites[i]) {
			if siteAt(oldSites, e) == nil {
				a.gain("", name.Short(), "lets the clients of gateway %s reach %s", name.Short(), e)
			}
		}
	}

	for i := range was.Sites {
		site := &was.Sites[i]
		entrances := entrancesOf(&was, site)
		served := slices.ContainsFunc(entrances, func(e entrance) bool { return siteAt(newSites, e) != nil })

		for _, e := range entrances {
			if successor := siteAt(newSites, e); successor != nil {
				a.compareSites(name, site, successor)
			} else {
				a.loseSite(name, site, loss{why: "no site would serve " + e.String(), certain: !served})
			}
		}
	}
}

// compareSites compares two sites that serve the same clients before and after the change.
func (a *analysis) compareSites(name catalog.Name, old, next *gateway.Site) {
	if reflect.DeepEqual(old, next) {
		return
	}

	switch {
	case loses(next.Access, old.Access):
		a.loseSite(name, old, loss{why: "site " + next.Name + " would have other access rules"})
	case loses(old.Access, next.Access):
		a.unprotected(name.Short(), "removes access rules from site %s of gateway %s", old.Name, name.Short())
	}

	services := servicesOf(name, next)
	for _, service := range services {
		if slices.Contains(servicesOf(name, old), service) && old.Port == next.Port {
			continue
		}

		q := a.question(a.after, a.identity(name), service, "")
		if len(services) == 1 {
			q.Port = next.Port
		}

		for _, leg := range q.Legs(false) {
			if leg.Failure != "" {
				a.loseSite(name, old, loss{why: a.failureOf(leg), certain: len(services) == 1 && leg.Certain})
			}
		}
	}
}

// loseSite marks the calls of a site's clients as lost. They are recorded as calls from the gateway to the site's services.
func (a *analysis) loseSite(name catalog.Name, site *gateway.Site, l loss) {
	if !a.may(acl.Read, acl.Resource(client.KindGateway), name) {
		l.why = "the gateway may reject its clients"
	}

	stored, _ := state.Gateways.Get(a.before, name)
	updated, _ := state.Gateways.Get(a.after, name)

	for _, service := range servicesOf(name, site) {
		// The calls may have come through another site, which stays.
		shared := slices.ContainsFunc(stored.Value.Sites, func(other gateway.Site) bool {
			stays := slices.ContainsFunc(updated.Value.Sites, func(s gateway.Site) bool { return s.Name == other.Name })
			return other.Name != site.Name && stays && slices.Contains(servicesOf(name, &other), service)
		})

		key := [2]catalog.Name{name, service}
		a.scope.sites[key] = a.scope.sites[key].or(loss{why: l.why, certain: l.certain && !shared})
		a.scope.destinations[service] = true
	}
}
