package traffic

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"github.com/meshd/meshd/intentions"
)

// A transform is a rule whose requests may match a different rule when they arrive, because it changes their path, host, headers or port.
type transform struct {
	*Action
	// output holds the conditions that every request meets after the rule has changed it.
	output matcher
	// earlier holds the rules that take precedence, with their paths translated by the rewrite.
	earlier []matcher
}

func newTransform(a *Action, earlier []*Action) transform {
	t := transform{Action: a, output: a.outputMatcher()}
	for _, e := range earlier {
		if !covers(e.Ports, a.Ports, slices.Contains) || a.changesHeadersOf(e) {
			continue
		}

		if m, ok := a.translatePaths(e.match); ok {
			t.earlier = append(t.earlier, m)
		}
	}

	return t
}

// couldProduce reports whether applying the rule to some request from the same caller could result in req.
func (t *transform) couldProduce(req *InboundRequest) bool {
	if !t.isFrom(req.Source) || t.output.mismatch(&req.Request) != "" {
		return false
	}

	for i := range t.earlier {
		m := &t.earlier[i]
		if (len(m.Sources) == 0 || m.Sources.Has(req.Source)) && m.mismatch(&req.Request) == "" {
			return false
		}
	}

	return true
}

// outputMatcher returns the rule's conditions, adjusted for the changes that the rule makes.
func (a *Action) outputMatcher() matcher {
	m := a.match
	m.Match, m.http = new(a.Match), true
	m.headers = slices.DeleteFunc(slices.Clone(m.headers), a.changesHeader)

	if a.rewritesHost() {
		m.Hosts = nil
	}

	if !a.rewritesPath() {
		return m
	}

	m.Path, m.PathPrefix, m.pathRegex = "", "", nil
	switch {
	case a.UsesGroups():
		literal, _, _ := strings.Cut(a.Rewrite.Path, "$")
		m.PathPrefix = normalPath(literal)
	case a.Rewrite.Path != "":
		m.Path = normalPath(a.Rewrite.Path)
	default:
		m.PathPrefix = normalPath(a.Rewrite.PathPrefix)
	}

	return m
}

// translatePaths returns a matcher for the rewritten forms of the requests that m matches, or false if there is no exact one.
func (a *Action) translatePaths(m matcher) (matcher, bool) {
	if _, readsPath := m.PathRule(); !readsPath || !a.rewritesPath() {
		return m, true
	}

	path := cmp.Or(m.Path, m.PathPrefix)
	if a.Rewrite.PathPrefix == "" || m.pathRegex != nil || !strings.HasPrefix(path, a.Match.PathPrefix) {
		return m, false
	}

	rewritten := normalPath(string(a.AppendPath(nil, a.Rewrite, path, path)))
	m.Match = new(*m.Match)
	if m.Path != "" {
		m.Path = rewritten
	} else {
		m.PathPrefix = rewritten
	}

	return m, true
}

// normalPath returns a configured path in the form of Request.Path.
func normalPath(path string) string {
	normal, _, err := intentions.ReadPath(path)
	if err != nil {
		return path
	}

	return normal
}

func (r *Rule) rewritesPath() bool {
	return r.Rewrite != nil && (r.Rewrite.Path != "" || r.Rewrite.PathPrefix != "")
}

func (r *Rule) rewritesHost() bool { return r.Rewrite != nil && r.Rewrite.Host != "" }

// changesInputOf reports whether the rule changes a part of the request that another rule matches on.
func (r *Rule) changesInputOf(other *Action) bool {
	_, readsPath := other.Match.PathRule()
	return readsPath && r.rewritesPath() || r.changesHeadersOf(other)
}

// changesHeadersOf is changesInputOf for the host and the other headers.
func (r *Rule) changesHeadersOf(other *Action) bool {
	return len(other.Match.Hosts) > 0 && r.rewritesHost() || slices.ContainsFunc(other.match.headers, r.changesHeader)
}

func (r *Rule) changesHeader(c condition) bool {
	change := r.RequestHeaders
	if change == nil {
		return false
	}

	names := slices.Concat(change.Remove, slices.Collect(maps.Keys(change.Set)), slices.Collect(maps.Keys(change.Add)))

	return slices.ContainsFunc(names, func(name string) bool { return strings.EqualFold(name, c.Name) })
}
