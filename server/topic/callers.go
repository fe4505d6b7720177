package topic

import (
	"maps"
	"slices"

	"github.com/meshd/meshd/catalog"
)

// Callers returns the sources of the upstream topics of a destination, and the sources that its adoption routes, sorted.
func (t *Hub) Callers(destination catalog.Name) []catalog.Name {
	t.mu.RLock()
	defer t.mu.RUnlock()
	out := make(map[catalog.Name]bool)
	t.adoptions.addCallers(destination, out)
	if set := t.services.endpoints[destination]; set != nil {
		for sub := range set.subs {
			if sub.calls() {
				out[sub.source] = true
			}
		}
	}
	return slices.SortedFunc(maps.Keys(out), catalog.Name.Compare)
}

// Calls adds to nodes each node from which a service that matches source calls a service that matches destination. It returns the matching
// destinations that have such a subscriber.
func (t *Hub) Calls(source, destination catalog.Name, nodes map[string]bool) map[catalog.Name]bool {
	t.mu.RLock()
	defer t.mu.RUnlock()
	called := map[catalog.Name]bool{}
	for name, set := range t.services.endpoints {
		if !Covers(destination, name) {
			continue
		}
		for sub := range set.subs {
			if sub.calls() && Covers(source, sub.source) {
				nodes[sub.stream.node] = true
				called[name] = true
			}
		}
	}
	t.access.addDirect(destination, nodes)
	return called
}

// Covers reports whether a query pattern matches a service. The zero pattern matches all services.
func Covers(pattern, name catalog.Name) bool {
	return pattern.IsZero() || pattern.Namespace == name.Namespace && (pattern.Name == "*" || pattern.Name == name.Name)
}

// UnknownUpstreams returns, by caller, the upstreams of this server's agents that are not in the catalog.
func (t *Hub) UnknownUpstreams() map[catalog.Name][]catalog.Name {
	t.mu.RLock()
	defer t.mu.RUnlock()

	unknown := map[catalog.Name][]catalog.Name{}
	for destination, set := range t.services.endpoints {
		if set.get(itemService) != nil {
			continue
		}

		callers := map[catalog.Name]bool{}
		for sub := range set.subs {
			// An agent can subscribe in any service's name, and routes add subscriptions that no service file lists.
			if sub.calls() && sub.parent == nil && t.snapshot.Runs(sub.stream.node, sub.source) {
				callers[sub.source] = true
			}
		}

		for caller := range callers {
			unknown[caller] = append(unknown[caller], destination)
		}
	}

	return unknown
}
