package consulimport

import (
	"cmp"
	"slices"
	"strconv"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
)

// A Group is a set of services that must move to the mesh at the same time, because the bridge can't carry calls between them.
// A service that is in no Group can move at any time.
type Group struct {
	// Step starts at 1. A group can move once those of all lower steps have moved completely.
	Step     int      `json:"step"`
	Services []string `json:"services"`
	Reasons  []string `json:"reasons"`
}

// moveGraph has an edge from each service to those that must not move before it.
type moveGraph struct {
	next, previous map[catalog.Name][]catalog.Name
	reasons        map[catalog.Name][]string
}

func newMoveGraph() moveGraph {
	return moveGraph{map[catalog.Name][]catalog.Name{}, map[catalog.Name][]catalog.Name{}, map[catalog.Name][]string{}}
}

func (g moveGraph) add(first, then catalog.Name) {
	g.next[first], g.previous[then] = append(g.next[first], then), append(g.previous[then], first)
}

// mayCall reports whether Consul allows any call, and whether that depends on the HTTP request.
func (s ruleSet) mayCall(p pair) (allowed, byRequest bool) {
	if p.source == p.destination {
		return false, false
	}
	return s.allows(s.find(p))
}

// allows is like mayCall, for the calls that an intention decides. If i is nil, the default policy does.
func (s ruleSet) allows(i *intention) (allowed, byRequest bool) {
	switch {
	case i == nil:
		return s.allowByDefault, false
	case len(i.permissions) == 0:
		return i.allow, false
	default:
		allowed = s.allowByDefault || slices.ContainsFunc(i.permissions, func(p permission) bool { return p.allow })
		return allowed, allowed
	}
}

// unbridged returns why the bridge carries none of a service's calls, or "".
func (t *translator) unbridged(name catalog.Name) string {
	switch {
	case name.Namespace != catalog.DefaultNamespace:
		return name.Short() + " is outside Consul's default namespace"
	case len(t.spellings["service "+consul.Label(t.named[name])]) > 1:
		return "the bridge cannot distinguish " + t.named[name] + " from a similar name"
	}
	return ""
}

// constraints treats every call that the intentions allow as a call that is made.
func (t *translator) constraints() moveGraph {
	g := newMoveGraph()
	for key, i := range t.rules.intentions {
		if len(i.permissions) == 0 {
			continue
		}
		sources := []catalog.Name{key.source}
		if key.source.Name == "*" {
			sources = t.services
		}
		for _, source := range sources {
			// The bridge asks Consul about whole connections, which Consul denies if there are HTTP permissions. In the other
			// direction, the destination's sidecar checks each request.
			if _, byRequest := t.rules.mayCall(pair{source, key.destination}); byRequest {
				g.add(source, key.destination)
				g.reasons[key.destination] = []string{key.destination.Short() + " has intentions with HTTP permissions"}
			}
		}
	}
	for _, name := range t.services {
		reason := t.unbridged(name)
		if reason == "" {
			continue
		}
		g.reasons[name] = append(g.reasons[name], reason)
		for _, other := range t.services {
			calls, _ := t.rules.mayCall(pair{name, other})
			if called, _ := t.rules.mayCall(pair{other, name}); calls || called {
				g.add(name, other)
				g.add(other, name)
			}
		}
	}
	return g
}

// groups returns the strongly connected components of the constraints (Kosaraju's algorithm), sorted by step.
func (g moveGraph) groups() (groups []Group) {
	var visit func(edges map[catalog.Name][]catalog.Name, seen map[catalog.Name]bool, name catalog.Name, finished []catalog.Name) []catalog.Name
	visit = func(edges map[catalog.Name][]catalog.Name, seen map[catalog.Name]bool, name catalog.Name, finished []catalog.Name) []catalog.Name {
		if seen[name] {
			return finished
		}
		seen[name] = true
		for _, to := range edges[name] {
			finished = visit(edges, seen, to, finished)
		}
		return append(finished, name)
	}
	var finished []catalog.Name
	seen, steps := map[catalog.Name]bool{}, map[catalog.Name]int{}
	for name := range g.next {
		finished = visit(g.next, seen, name, finished)
	}
	clear(seen)
	for _, name := range slices.Backward(finished) { // a group follows all those that it waits for
		members, group := visit(g.previous, seen, name, nil), Group{Reasons: []string{}}
		slices.SortFunc(members, catalog.Name.Compare)
		for _, member := range members {
			group.Services, group.Reasons = append(group.Services, member.Short()), append(group.Reasons, g.reasons[member]...)
			for _, earlier := range g.previous[member] {
				group.Step = max(group.Step, steps[earlier])
			}
		}
		group.Step++
		for _, member := range members {
			steps[member] = group.Step
		}
		if len(members) > 0 {
			groups = append(groups, group)
		}
	}
	slices.SortFunc(groups, func(a, b Group) int {
		return cmp.Or(cmp.Compare(a.Step, b.Step), slices.Compare(a.Services, b.Services))
	})
	return groups
}

// orderRows returns the report's table of groups.
func orderRows(groups []Group) (rows [][]string) {
	for _, g := range groups {
		reason := cmp.Or(strings.Join(g.Reasons, "; "), "calls a service of a later step")
		rows = append(rows, []string{strconv.Itoa(g.Step), strings.Join(g.Services, ", "), reason})
	}
	return rows
}
