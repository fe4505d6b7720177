package traffic

import (
	"cmp"
	"net/url"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
)

// A Match is conditions that must all hold. A connection can meet only Sources.
type Match struct {
	// Hosts are names without a port; "*.example.com" is every name below that one.
	Hosts []string `json:"hosts,omitempty"`
	// Path, PathPrefix and PathRegex are as in an intentions.Rule.
	Path       string   `json:"path,omitempty"`
	PathPrefix string   `json:"path_prefix,omitempty"`
	PathRegex  string   `json:"path_regex,omitempty"`
	Methods    []string `json:"methods,omitempty"`
	// Headers and Query hold if any value of that name meets the condition; with Invert, if
	// none does. Parameters of the query are decoded first, and their case counts.
	Headers []intentions.HeaderMatch `json:"headers,omitempty"`
	Query   []intentions.HeaderMatch `json:"query,omitempty"`
	Sources Sources                  `json:"sources,omitempty"`
}

// needsHTTP must count every field but Sources: mismatch looks at none unless it holds.
func (m *Match) needsHTTP() bool {
	return len(m.Hosts)+len(m.Path)+len(m.PathPrefix)+len(m.PathRegex)+len(m.Methods)+len(m.Headers)+len(m.Query) > 0
}

// PathRule returns the conditions on the path as a rule that allows the same paths, and whether
// there are any. Every guard against ambiguous paths is derived from it.
func (m *Match) PathRule() (rule intentions.Rule, ok bool) {
	rule = intentions.Rule{Action: intentions.Allow, Path: m.Path, PathPrefix: m.PathPrefix, PathRegex: m.PathRegex}
	return rule, rule.Path != "" || rule.PathPrefix != "" || rule.PathRegex != ""
}

func (c *checker) match(at string, m *Match) {
	rule, _ := m.PathRule()
	rule.Methods, rule.Headers = m.Methods, m.Headers
	c.Under(at, rule.Validate())
	c.atMost(at+".hosts", len(m.Hosts), maxList)
	for i, host := range m.Hosts {
		name := strings.TrimPrefix(host, "*.")
		if normal, err := intentions.NormalizeHost(name); err != nil || normal != name {
			c.Add(index(at+".hosts", i), "%q: write a name in lower case and without a port, such as \"shop.example.com\" or \"*.example.com\"", host)
		}
	}
	for i, h := range m.Headers {
		if strings.EqualFold(h.Name, "host") {
			c.Add(index(at+".headers", i), "the host is matched by hosts = [...]: write that")
		}
	}
	c.atMost(at+".query", len(m.Query), intentions.MaxHeaders)
	for i, q := range m.Query {
		if q.Name == "" {
			c.Add(index(at+".query", i)+".name", "missing: write the name of a parameter")
		}
		q.Name = "any" // that of a parameter need not be a token
		c.Under(index(at+".query", i), q.Validate())
	}
	c.sources(at+".sources", m.Sources)
}

// text returns the conditions for people.
func (m *Match) text() string {
	conditions := words(
		with("from ", strings.Join(m.Sources, ","), ""), strings.Join(m.Methods, ","),
		strings.Join(m.Hosts, ","), m.Path, with("", m.PathPrefix, "*"), with("~", m.PathRegex, ""))
	for _, h := range m.Headers {
		conditions = words(conditions, "["+h.String()+"]")
	}
	for _, q := range m.Query {
		conditions = words(conditions, "[?"+q.String()+"]")
	}
	return conditions
}

// covers reports whether m is sure to match all that o does.
func (m *Match) covers(o *Match) bool {
	source := func(list []string, one string) bool {
		return slices.Contains(list, "*") || one != "*" && Sources(list).Has(splitName(one))
	}
	within := func(few, many []intentions.HeaderMatch) bool {
		return !slices.ContainsFunc(few, func(h intentions.HeaderMatch) bool { return !slices.Contains(many, h) })
	}
	return m.coversPaths(o) && covers(m.Methods, o.Methods, slices.Contains) && covers(m.Hosts, o.Hosts, hasHost) &&
		covers(m.Sources, o.Sources, source) && within(m.Headers, o.Headers) && within(m.Query, o.Query)
}

func (m *Match) coversPaths(o *Match) bool {
	switch {
	case m.Path != "":
		return m.Path == o.Path
	case m.PathRegex != "":
		return m.PathRegex == o.PathRegex
	default:
		return strings.HasPrefix(cmp.Or(o.Path, o.PathPrefix, "/"), m.PathPrefix)
	}
}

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
