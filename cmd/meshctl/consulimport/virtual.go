package consulimport

import (
	"cmp"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/intentions"
)

// Consul checks intentions only at the instance that receives a call. The mesh also needs one for the name that was
// called, so the callers of a virtual service, which has no instances, get route-only intentions. See DESIGN.md.

// An intentionTable indexes the translated intentions by destination and source.
type intentionTable map[catalog.Name]map[catalog.Name]*intentions.Intention

// find returns the intention that decides for a source or a source pattern, or nil.
func (table intentionTable) find(source, destination catalog.Name) *intentions.Intention {
	for _, to := range covering(destination) {
		for _, from := range covering(source) {
			if i := table[to][from]; i != nil {
				return i
			}
		}
	}
	return nil
}

// sources returns the sources that the given services may treat differently from each other, least specific first.
func (table intentionTable) sources(services []catalog.Name) []catalog.Name {
	found := map[catalog.Name]bool{}
	sameWildcards := true // whether the intentions for wildcard destinations apply alike to all the services
	for _, service := range services {
		sameWildcards = sameWildcards && service.Namespace == services[0].Namespace
		for source := range table[service] {
			found[source] = true
			sameWildcards = sameWildcards && source.Name != "*"
		}
	}
	if !sameWildcards {
		for _, service := range services {
			for _, destination := range covering(service) {
				for source := range table[destination] {
					found[source] = true
				}
			}
		}
	}
	return sortedNames(found) // "*" sorts before every name
}

// allowsAny reports whether i, which may be nil, allows at least some calls.
func allowsAny(i *intentions.Intention) bool {
	allows := func(r intentions.Rule) bool { return r.Action == intentions.Allow }
	return i != nil && (i.Action == intentions.Allow || slices.ContainsFunc(i.Rules, allows))
}

// virtualIntentions returns, by source, the intentions to add or replace for a virtual service. They change no
// decision of an instance that registers under its name.
func (table intentionTable) virtualIntentions(
	name catalog.Name, targets []catalog.Name,
) map[catalog.Name]*intentions.Intention {
	added := map[catalog.Name]*intentions.Intention{}
	for _, source := range table.sources(append([]catalog.Name{name}, targets...)) {
		original := table.find(source, name)
		current := original
		for _, from := range covering(source) {
			if i := cmp.Or(added[from], table[name][from]); i != nil {
				current = i
				break
			}
		}
		routeOnly := current != nil && current.RouteOnly()
		targetAllows := slices.ContainsFunc(targets, func(target catalog.Name) bool {
			return allowsAny(table.find(source, target))
		})

		i := intentions.Intention{Source: written(source), Destination: written(name), Action: intentions.Allow}
		switch {
		case allowsAny(original) && current == original:
			continue
		case allowsAny(original): // an added wildcard source outranks the original's wildcard destination
			i.Reason = "Repeats " + original.Source + " → " + original.Destination + " for this virtual service"
		case targetAllows && !routeOnly:
			i.Ports = []string{intentions.RouteOnlyPort}
			i.Reason = "Virtual service: its targets authorize each call"
		case !targetAllows && allowsAny(current):
			i.Action = intentions.Deny
			i.Reason = "Virtual service: none of its targets allows this caller"
		default:
			continue
		}
		added[source] = &i
	}
	return added
}

// virtualServices lets the callers that a virtual service's targets allow use its route.
func (t *translator) virtualServices() {
	table, positions := intentionTable{}, map[pair]int{}
	for at, r := range t.Resources {
		i, ok := r.Value.(intentions.Intention)
		if !ok {
			continue
		}
		if key, err := i.Key(); err == nil && key.Peer() == "" { // callers in peer meshes use no routes
			p := pairOf(key)
			put(table, p.destination, p.source, &i)
			positions[p] = at
		}
	}

	specs := indexTraffic(Specs(t.Resources))
	for _, name := range sortedNames(specs) {
		if len(t.instances[name]) > 0 || t.scheduled[name] {
			continue
		}
		router, err := specs.router(name)
		if err != nil {
			continue // the invalid spec has already failed the import
		}
		added := table.virtualIntentions(name, t.authorizingServices(table, router))
		var changes []string
		for _, source := range sortedNames(added) {
			i := *added[source]
			effect := string(i.Action)
			if i.RouteOnly() {
				effect = intentions.RouteOnlyPort
			}
			if at, exists := positions[pair{source, name}]; exists {
				t.Resources[at].Value = i
				effect += ", instead of deny"
			} else {
				t.emit("intention", name, i)
			}
			changes = append(changes, i.Source+" ("+effect+")")
		}
		if len(changes) > 0 {
			t.Notes = append(t.Notes, Note{
				Effect: Changed, Where: "service " + name.Short(),
				Text: "has no instances, so intentions were added for the callers of its targets: " +
					strings.Join(changes, ", "),
			})
		}
	}
}

func pairOf(key intentions.Key) pair {
	return pair{
		source:      catalog.Name{Namespace: key.SourceNamespace, Name: key.Source},
		destination: catalog.Name{Namespace: key.DestinationNamespace, Name: key.Destination},
	}
}

// authorizingServices returns the services whose intentions decide the calls to a router's targets. Datacenters share
// their intentions. A cluster peer's are unknown, so this adds a stand-in to the table that leaves the decision to it.
func (t *translator) authorizingServices(table intentionTable, router *traffic.Router) (services []catalog.Name) {
	for _, target := range router.Targets {
		service := target.Service

		if t.federation.isClusterPeer(target.Peer) {
			service.Namespace = catalog.WithPeer(target.Peer, service.Namespace)
			put(table, service, catalog.Name{Namespace: "*", Name: "*"}, &intentions.Intention{Action: intentions.Allow})
		}

		services = append(services, service)
	}

	return services
}
