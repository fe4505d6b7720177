package traffic

import (
	"net/url"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
)

// fields iterates over the conditions that m sets.
func (m *Match) fields(yield func(*matchField) bool) {
	for i := range matchFields {
		if f := &matchFields[i]; f.isSet(m) && !yield(f) {
			return
		}
	}
}

// needsHTTP reports whether m has a condition that only an HTTP request can meet.
func (m *Match) needsHTTP() bool {
	for f := range m.fields {
		if !f.onCaller {
			return true
		}
	}
	return false
}

// PathRule returns the conditions on the path as a rule that allows the same paths, and whether
// there are any. Every guard against ambiguous paths is derived from it.
func (m *Match) PathRule() (rule intentions.Rule, ok bool) {
	rule.Action = intentions.Allow
	for f := range m.fields {
		if f.pathRule != nil {
			rule, ok = f.pathRule(m, rule), true
		}
	}
	return rule, ok
}

// MatchDescriptions maps the JSON name of each field of Match to its description for users. The
// description is empty for a field that means the same as in an intentions.Rule.
func MatchDescriptions() map[string]string {
	all := map[string]string{}
	for _, f := range matchFields {
		all[f.key] = f.description
	}
	return all
}

func (c *checker) match(at string, m *Match) {
	rule, _ := m.PathRule()
	rule.Methods, rule.Headers = m.Methods, m.Headers
	c.Under(at, rule.Validate())
	for f := range m.fields {
		if f.validate != nil {
			f.validate(c, at+"."+f.key, m)
		}
	}
}

// text formats the conditions for display, starting with the caller.
func (m *Match) text() (text string) {
	for f := range m.fields {
		if f.onCaller {
			text = words(f.text(m), text)
		} else {
			text = words(text, f.text(m))
		}
	}
	return text
}

// covers reports whether m is sure to match every request that o matches.
func (m *Match) covers(o *Match) bool {
	for f := range m.fields {
		if !f.covers(m, o) {
			return false
		}
	}
	return true
}

// A matcher is a compiled Match. Its sources have already been checked.
type matcher struct {
	*Match
	http           bool
	pathRegex      func(string) bool
	headers, query []condition
}

type condition struct {
	intentions.HeaderMatch
	regex func(string) bool
}

func compileMatch(r *Rule) (matcher, error) {
	var p catalog.Problems
	regex := func(at, expression string) func(string) bool {
		if expression == "" {
			return nil
		}
		matches, err := intentions.CompileRegex(expression)
		p.Under(at, err)
		return matches
	}
	m := matcher{Match: &r.Match, http: r.matchesOnlyHTTP(), pathRegex: regex("path_regex", r.Match.PathRegex)}
	for _, h := range m.Headers {
		h.Name = strings.ToLower(h.Name)
		m.headers = append(m.headers, condition{h, regex("headers", h.Regex)})
	}
	for _, q := range m.Query {
		m.query = append(m.query, condition{q, regex("query", q.Regex)})
	}
	return m, p.Err()
}

// mismatch names the first condition that a request fails, or "" if it matches. Explain shows that name.
// It runs for every request, so it doesn't use matchFields: an indirect call would move req to the heap.
func (m *matcher) mismatch(req *Request) string {
	switch {
	case !m.http:
		return ""
	case req.Method == "":
		return "protocol"
	case len(m.Methods) > 0 && !slices.Contains(m.Methods, req.Method):
		return "method"
	case !m.hasPath(req.Path):
		return "path"
	case len(m.Hosts) > 0 && !hasHost(m.Hosts, req.Host):
		return "host"
	}
	for i := range m.headers {
		if c := &m.headers[i]; c.inHeaders(req) == c.Invert {
			return "headers"
		}
	}
	for i := range m.query {
		if c := &m.query[i]; c.inQuery(req.Query) == c.Invert {
			return "query"
		}
	}
	return ""
}

func (m *matcher) hasPath(path string) bool {
	return (m.Path == "" || path == m.Path) && strings.HasPrefix(path, m.PathPrefix) && (m.pathRegex == nil || m.pathRegex(path))
}

func hasHost(patterns []string, host string) bool {
	if i := strings.LastIndexByte(host, ':'); i > strings.LastIndexByte(host, ']') {
		host = host[:i]
	}
	for _, pattern := range patterns {
		if suffix, wild := strings.CutPrefix(pattern, "*"); pattern == host || wild && strings.HasSuffix(host, suffix) {
			return true
		}
	}
	return false
}

func (c *condition) inHeaders(req *Request) bool {
	for i := 0; ; i++ {
		if value, ok := req.header(c.Name, i); !ok || c.met(value) {
			return ok
		}
	}
}

func (c *condition) inQuery(query string) bool {
	for pair := range strings.SplitSeq(query, "&") {
		if name, value, _ := strings.Cut(pair, "="); unescape(name) == c.Name && c.met(unescape(value)) {
			return true
		}
	}
	return false
}

// unescape decodes a query component. Malformed input is returned unchanged.
func unescape(s string) string {
	if decoded, err := url.QueryUnescape(s); err == nil {
		return decoded
	}
	return s
}

func (c *condition) met(value string) bool {
	switch {
	case c.Exact != "":
		return value == c.Exact
	case c.regex != nil:
		return c.regex(value)
	default:
		return strings.HasPrefix(value, c.Prefix) && strings.HasSuffix(value, c.Suffix)
	}
}
