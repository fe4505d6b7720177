package ingress

import (
	"slices"

	"github.com/meshd/meshd/catalog/gateway"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/intentions"
)

// paths holds the forms of a request's path that access entries are matched against. With capture groups, the client chooses
// part of the rewritten path, so entries apply to that path too.
type paths struct {
	raw      string
	original *intentions.HTTPRequest
	targets  []target
}

// A target is a path that a rewrite with capture groups produces.
type target struct {
	rewrite int // index in Site.groupRewrites
	path    *intentions.HTTPRequest
}

// findGroupRewrites returns the rules that rewrite with capture groups, or none if no access entry depends on the path.
func (s *Site) findGroupRewrites() []*traffic.Action {
	if !slices.ContainsFunc(s.Access, func(a gateway.Access) bool { return len(a.Paths)+len(a.Except) > 0 }) {
		return nil
	}
	return slices.DeleteFunc(slices.Clone(s.Router.Actions), func(a *traffic.Action) bool { return a.Rewrite == nil || !a.UsesGroups() })
}

// pathsOf applies every rewrite whose expression matches. The rule isn't known yet, because it can depend on the authenticated user.
func (s *Site) pathsOf(raw string, r *intentions.HTTPRequest) paths {
	p := paths{raw: raw, original: r}
	for i, a := range s.groupRewrites {
		if path := a.AppendPath(nil, a.Rewrite, raw, r.Readings.Primary(r.Path)); len(path) > 0 {
			first, readings, _ := intentions.ReadAnyPath(view(path)) // AppendPath has checked it
			p.targets = append(p.targets, target{i, &intentions.HTTPRequest{Path: first, Readings: readings}})
		}
	}
	return p
}

// compileTargets extends an entry to the rewritten form of its own paths. If /api/?(.*) becomes /$1, an entry for
// /api/admin must also cover /apiadmin. The set is nil for a rewrite that matches none of the paths.
func (s *Site) compileTargets(of *gateway.Access) (sets []*intentions.PathSet, err error) {
	sets = make([]*intentions.PathSet, len(s.groupRewrites))
	for i, a := range s.groupRewrites {
		covered, complete := rewritePrefixes(a, of.Paths)
		if !complete {
			covered = []string{"/*"}
		}
		if except, _ := rewritePrefixes(a, of.Except); len(covered) > 0 {
			if sets[i], err = intentions.NewPathSet(covered, except); err != nil {
				return nil, err
			}
		}
	}
	return sets, nil
}

// rewritePrefixes rewrites the prefixes that match the rule, and returns them as path patterns. complete is false if one has no such form.
func rewritePrefixes(a *traffic.Action, prefixes []string) (patterns []string, complete bool) {
	const maxPattern = 512
	complete = true
	for _, prefix := range prefixes {
		pattern := string(a.AppendPath(nil, a.Rewrite, prefix, prefix)) + "*"
		if _, _, err := intentions.ParsePathPattern(pattern); err == nil && len(pattern) <= maxPattern {
			patterns = append(patterns, pattern)
		} else if pattern != "*" {
			complete = false
		}
	}
	return patterns, complete
}
