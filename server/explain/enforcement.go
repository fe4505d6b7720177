package explain

import (
	"cmp"
	"maps"
	"reflect"
	"slices"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

// Enforcers returns the services whose hosts enforce an intention. These are its destinations, and also its sources if a destination
// has no proxy of its own: an egress rule without gateways, or a name that only has a route.
func Enforcers(s *state.Snapshot, key intentions.Key) []catalog.Name {
	services := map[catalog.Name]bool{}
	byCallers := false

	for name := range state.Services.Covered(s, destinationOf(key)) {
		services[name] = true
		byCallers = byCallers || s.DirectEgress(name) != nil
	}
	for name := range state.Routes.Covered(s, destinationOf(key)) {
		byCallers = byCallers || len(state.NodesOf(s, name)) == 0
	}

	if byCallers && key.SourceTrustDomain == "" {
		sources := []string{key.SourceString()}
		if key.Label() != "" {
			label, _ := state.Labels.Get(s, key.Label())
			sources = label.Value.Services
		}

		for _, source := range sources {
			pattern, err := intentions.ParseKey("*", source)
			if err != nil {
				continue // a broken reference
			}

			for name := range state.Services.Covered(s, destinationOf(pattern)) {
				services[name] = true
			}
		}
	}

	return slices.SortedFunc(maps.Keys(services), catalog.Name.Compare)
}

func destinationOf(key intentions.Key) catalog.Name {
	return catalog.Name{Namespace: key.DestinationNamespace, Name: key.Destination}
}

// Exceptions returns the intentions that still admit the source of the deny with the given key, to a destination that it covers. For a
// local source, they include those that admit the caller of the same name in another datacenter.
func Exceptions(s *state.Snapshot, trustDomain string, key intentions.Key, now time.Time) []client.Exception {
	if key.Source == "*" || key.Label() != "" {
		return nil
	}

	stored, ok := state.Intentions.Get(s, key)
	if !ok {
		return nil
	}

	deny, callers := stored.Value.At(now), callersOf(s, trustDomain, key)
	found := map[client.Exception]bool{}

	for _, destination := range destinationsOf(s, key) {
		policy, _ := s.Policy(trustDomain, destination) // a nil policy admits nothing

		for name, id := range callers {
			deciders := policy.Deciders(id, now)
			if slices.ContainsFunc(deciders, intentions.Intention.DeniesAll) {
				continue
			}

			for _, i := range deciders {
				if !repeatsDenyRules(i, deny) {
					by, _ := i.Key() // it compiled
					by = by.In(trustDomain)
					found[client.Exception{Caller: name, Source: by.SourceString(), Destination: by.DestinationString()}] = true
				}
			}
		}
	}

	return slices.SortedFunc(maps.Keys(found), func(a, b client.Exception) int {
		return cmp.Or(cmp.Compare(a.Caller, b.Caller), cmp.Compare(a.Destination, b.Destination), cmp.Compare(a.Source, b.Source))
	})
}

// repeatsDenyRules reports whether deny rejects only some requests, and i starts with all of the rules that do so.
func repeatsDenyRules(i, deny intentions.Intention) bool {
	leading := func(rules []intentions.Rule) []intentions.Rule {
		if n := slices.IndexFunc(rules, func(r intentions.Rule) bool { return r.Action == intentions.Allow }); n >= 0 {
			return rules[:n]
		}
		return rules
	}
	missing := func(rule intentions.Rule) bool {
		return !slices.ContainsFunc(leading(i.Rules), func(r intentions.Rule) bool { return reflect.DeepEqual(r, rule) })
	}

	return !deny.DeniesAll() && !slices.ContainsFunc(leading(deny.Rules), missing)
}

// callersOf returns the identities that a deny for a single source is meant to stop, by name.
func callersOf(s *state.Snapshot, trustDomain string, key intentions.Key) map[string]spiffe.ID {
	in := func(domain string) spiffe.ID { return spiffe.Service(domain, key.SourceNamespace, key.Source) }

	switch {
	case key.Peer() != "":
		return map[string]spiffe.ID{key.SourceString(): in(state.PeerDomains(s)[key.Peer()])}
	case key.SourceTrustDomain != "":
		return map[string]spiffe.ID{key.SourceString(): in(key.SourceTrustDomain)}
	}

	callers := map[string]spiffe.ID{key.SourceString(): in(trustDomain)}
	for _, peer := range s.Datacenters() {
		if peer.TrustDomain != "" {
			callers[catalog.WithPeer(peer.Name, key.SourceString())] = in(peer.TrustDomain)
		}
	}

	return callers
}

// destinationsOf returns a service for each group of a key's destinations that have the same intentions and exports.
func destinationsOf(s *state.Snapshot, key intentions.Key) []catalog.Name {
	// other stands for the services that nothing names. If a service has this name, the result can only miss a wildcard intention.
	const other = "any-other-service"

	services := map[catalog.Name]bool{}
	add := func(namespace, name string) {
		service := catalog.Name{Namespace: namespace, Name: name}
		if namespace == "*" {
			service.Namespace = other
		}
		if name == "*" {
			service.Name = other
		}
		if key.CoversDestination(service) {
			services[service] = true
		}
	}

	add(key.DestinationNamespace, key.Destination)
	if key.Destination == "*" {
		for written := range state.Intentions.Covered(s, destinationOf(key)) {
			add(written.DestinationNamespace, written.Destination)
		}
		for exported := range state.Exports.Covered(s, destinationOf(key)) {
			add(exported.Namespace, exported.Name)
		}
	}

	return slices.Collect(maps.Keys(services))
}
