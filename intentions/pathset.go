package intentions

import (
	"fmt"
	"slices"
	"strings"
)

// A PathSet is a set of paths that require an additional check. Like a deny rule, it also matches every path
// that an application might interpret as one of its members. It is immutable.
type PathSet struct {
	paths, except []pathMatch
}

// ParsePathPattern parses an exact path, or a path prefix that ends in "*".
func ParsePathPattern(text string) (path string, prefix bool, err error) {
	path, prefix = strings.CutSuffix(text, "*")
	if !strings.HasPrefix(path, "/") || strings.Contains(path, "*") {
		return "", false, fmt.Errorf(`invalid path pattern %q: use an exact path such as "/login", or a prefix such as "/admin/*"`, text)
	}
	normal, err := NormalizePath(path)
	switch {
	case err != nil:
		return "", false, fmt.Errorf("%q: %s", text, TargetProblem(err))
	case normal != path || isLoose(path) && looseText(path) == "":
		return "", false, fmt.Errorf("%q must be normalized and have no parameters: use %q", text, dropParameters(normal))
	}
	return path, prefix, nil
}

// NewPathSet returns the set of paths minus except. An empty paths means all paths. Both lists use the syntax of ParsePathPattern.
func NewPathSet(paths, except []string) (*PathSet, error) {
	s := &PathSet{}
	for i, text := range slices.Concat(paths, except) {
		path, prefix, err := ParsePathPattern(text)
		if err != nil {
			return nil, err
		}
		m := pathMatch{kind: matchExact, text: path, loose: looseText(path)}
		if prefix {
			m.kind = matchPrefix
		}
		if i < len(paths) {
			s.paths = append(s.paths, m)
		} else {
			s.except = append(s.except, m)
		}
	}
	return s, nil
}

// Has reports whether any interpretation of a path is in the set, ignoring case and a trailing slash. Exceptions get no such
// leniency, and match only as written. path and readings are the results of ReadAnyPath.
func (s *PathSet) Has(path string, readings *Readings) bool {
	switch {
	case path == OpaquePath && readings == nil, len(s.paths)+len(s.except) == 0:
		return true
	case readings == nil:
		return s.has(reading{path: path, literal: path})
	default:
		return slices.ContainsFunc(readings.all, s.has) || slices.ContainsFunc(readings.merged, s.has)
	}
}

func (s *PathSet) has(r reading) bool {
	if slices.ContainsFunc(s.except, func(m pathMatch) bool { return m.matches(r.path) && (!r.encoded || m.kind == matchPrefix) }) {
		return false
	}
	if len(s.paths) == 0 {
		return true
	}
	var loose loosePath
	return slices.ContainsFunc(s.paths, func(m pathMatch) bool { return m.matchesLeniently(r.path, &loose) || m.resembles(r.literal, m.text) })
}

// OnePath returns the path that all applications agree on, or false if the path is ambiguous. It takes the same arguments as PathSet.Has.
func OnePath(path string, readings *Readings) (string, bool) {
	if readings == nil {
		return path, path != OpaquePath
	}
	return path, !slices.ContainsFunc(readings.all, func(r reading) bool { return r.path != path })
}
