package traffic

import (
	"net/url"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
)

// A matcher is a Match that is ready for use. Its sources were looked at before.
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

// mismatch names the first condition that a request fails, "" if there is none.
func (m *matcher) mismatch(req *Request) string {
	switch {
	case !m.http:
		return ""
	case req.Method == "":
		return "protocol"
	case len(m.Methods) > 0 && !slices.Contains(m.Methods, req.Method):
		return "method"
	case m.Path != "" && req.Path != m.Path, !strings.HasPrefix(req.Path, m.PathPrefix), m.pathRegex != nil && !m.pathRegex(req.Path):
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

// unescape decodes a part of a query. One that is malformed stays as it is.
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
