package check

import (
	"slices"

	"github.com/meshd/meshd/catalog"
)

// Role returns the role of the first of an instance's role checks that is passing, or "". checks come from the instance's definition,
// which may be newer than the last call to Set. Until then, the previous process's results count, so a restart doesn't demote the instance.
func (g *Group) Role(instance string, checks []catalog.Check) string {
	for _, c := range checks {
		if c.Role != "" && g.confirms(instance, c) {
			return c.Role
		}
	}
	return ""
}

// RoleChecked reports false while Role rests on a previous process's result.
func (g *Group) RoleChecked(instance string, checks []catalog.Check) bool {
	g.mu.Lock()
	defer g.mu.Unlock()

	for _, c := range checks {
		if c.Role == "" {
			continue
		}

		e := g.entries[entryKey{instance: instance, check: c.Name}]
		if e == nil {
			return false
		}

		if e.tracker.state.Health == catalog.HealthPassing {
			return e.observed
		}
	}

	return true
}

// confirms reports whether a role check is passing. A warning isn't enough: a script that exits with 1 means no.
func (g *Group) confirms(instance string, c catalog.Check) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	states := g.earlier[instance]
	if e := g.entries[entryKey{instance: instance, check: c.Name}]; e != nil {
		states = []State{e.tracker.state}
	}
	return slices.ContainsFunc(states, func(s State) bool { return s.continues(c) && s.Health == catalog.HealthPassing })
}

// forgetEarlierRole discards the previous process's result for a role check once it has been used. If the instance is removed and
// defined again, it may have been demoted in between. g.mu is held.
func (g *Group) forgetEarlierRole(instance string, c catalog.Check) {
	used := func(s State) bool { return s.Role != "" && s.Name == c.Name }
	if slices.ContainsFunc(g.earlier[instance], used) {
		g.earlier[instance] = slices.DeleteFunc(slices.Clone(g.earlier[instance]), used)
	}
}
