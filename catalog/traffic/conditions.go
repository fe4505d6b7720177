package traffic

import (
	"cmp"
	"slices"
	"strings"

	"github.com/meshd/meshd/intentions"
)

// A Match is a set of conditions that a request must all meet. A TCP connection can match only on Sources.
type Match struct {
	// Hosts are hostnames without a port. "*.example.com" matches all subdomains.
	Hosts []string `json:"hosts,omitempty"`
	// Path, PathPrefix and PathRegex are as in an intentions.Rule.
	Path       string   `json:"path,omitempty"`
	PathPrefix string   `json:"path_prefix,omitempty"`
	PathRegex  string   `json:"path_regex,omitempty"`
	Methods    []string `json:"methods,omitempty"`
	// Headers and Query match if any value with that name meets the condition, or with Invert, if none does.
	// Query parameters are decoded first and are case-sensitive.
	Headers []intentions.HeaderMatch `json:"headers,omitempty"`
	Query   []intentions.HeaderMatch `json:"query,omitempty"`
	Sources Sources                  `json:"sources,omitempty"`
}

// A matchField declares one field of Match. Everything but the per-request check in
// matcher.mismatch is derived from it. Its functions are called only for an m that sets the field.
type matchField struct {
	key         string // the JSON name
	description string // for Terraform; empty if an intentions.Rule has the same field
	onCaller    bool   // it tests the caller instead of the request, so it also applies to TCP

	isSet func(m *Match) bool
	text  func(m *Match) string
	// covers reports whether every request that matches o meets this condition of m. If in doubt, it reports false.
	covers func(m, o *Match) bool
	// validate is nil if intentions.Rule.Validate checks everything.
	validate func(c *checker, at string, m *Match)
	// pathRule returns r, limited to the paths that meet the condition. It is nil unless the condition reads the path.
	pathRule func(m *Match, r intentions.Rule) intentions.Rule
}

// matchFields has one entry for each field of Match, in the order in which they are validated and displayed.
var matchFields = []matchField{
	{
		key:    "methods",
		isSet:  func(m *Match) bool { return len(m.Methods) > 0 },
		text:   func(m *Match) string { return strings.Join(m.Methods, ",") },
		covers: func(m, o *Match) bool { return covers(m.Methods, o.Methods, slices.Contains) },
	},
	{
		key: "hosts", description: "Hostnames to match, such as `shop.example.com` or `*.example.com`.",
		isSet:    func(m *Match) bool { return len(m.Hosts) > 0 },
		text:     func(m *Match) string { return strings.Join(m.Hosts, ",") },
		covers:   func(m, o *Match) bool { return covers(m.Hosts, o.Hosts, hasHost) },
		validate: validateHosts,
	},
	{
		key:      "path",
		isSet:    func(m *Match) bool { return m.Path != "" },
		text:     func(m *Match) string { return m.Path },
		covers:   func(m, o *Match) bool { return m.Path == o.Path },
		pathRule: func(m *Match, r intentions.Rule) intentions.Rule { r.Path = m.Path; return r },
	},
	{
		key:      "path_prefix",
		isSet:    func(m *Match) bool { return m.PathPrefix != "" },
		text:     func(m *Match) string { return m.PathPrefix + "*" },
		covers:   func(m, o *Match) bool { return strings.HasPrefix(cmp.Or(o.Path, o.PathPrefix, "/"), m.PathPrefix) },
		pathRule: func(m *Match, r intentions.Rule) intentions.Rule { r.PathPrefix = m.PathPrefix; return r },
	},
	{
		key:      "path_regex",
		isSet:    func(m *Match) bool { return m.PathRegex != "" },
		text:     func(m *Match) string { return "~" + m.PathRegex },
		covers:   func(m, o *Match) bool { return m.PathRegex == o.PathRegex },
		pathRule: func(m *Match, r intentions.Rule) intentions.Rule { r.PathRegex = m.PathRegex; return r },
	},
	{
		key:      "headers",
		isSet:    func(m *Match) bool { return len(m.Headers) > 0 },
		text:     func(m *Match) string { return bracketed("", m.Headers) },
		covers:   func(m, o *Match) bool { return containsAll(o.Headers, m.Headers) },
		validate: validateHeaders,
	},
	{
		key: "query", description: "Conditions on query parameters. All of them must match.",
		isSet:    func(m *Match) bool { return len(m.Query) > 0 },
		text:     func(m *Match) string { return bracketed("?", m.Query) },
		covers:   func(m, o *Match) bool { return containsAll(o.Query, m.Query) },
		validate: validateQuery,
	},
	{
		key: "sources", description: "Callers to match: `web`, `ns/web`, `ns/*` or `*`.", onCaller: true,
		isSet:    func(m *Match) bool { return len(m.Sources) > 0 },
		text:     func(m *Match) string { return with("from ", strings.Join(m.Sources, ","), "") },
		covers:   func(m, o *Match) bool { return covers(m.Sources, o.Sources, coversSource) },
		validate: func(c *checker, at string, m *Match) { c.sources(at, m.Sources) },
	},
}

func validateHosts(c *checker, at string, m *Match) {
	c.atMost(at, len(m.Hosts), maxList)
	for i, host := range m.Hosts {
		name := strings.TrimPrefix(host, "*.")
		if normal, err := intentions.NormalizeHost(name); err != nil || normal != name {
			c.Add(index(at, i), "invalid host %q: use a lowercase name without a port, such as \"shop.example.com\" or \"*.example.com\"", host)
		}
	}
}

func validateHeaders(c *checker, at string, m *Match) {
	for i, h := range m.Headers {
		if strings.EqualFold(h.Name, "host") {
			c.Add(index(at, i), "to match the Host header, use hosts = [...] instead")
		}
	}
}

func validateQuery(c *checker, at string, m *Match) {
	c.atMost(at, len(m.Query), intentions.MaxHeaders)
	for i, q := range m.Query {
		if q.Name == "" {
			c.Add(index(at, i)+".name", "missing: specify the name of a query parameter")
		}
		q.Name = "any" // unlike a header name, a parameter name need not be a token
		c.Under(index(at, i), q.Validate())
	}
}

func bracketed(prefix string, all []intentions.HeaderMatch) (text string) {
	for _, h := range all {
		text = words(text, "["+prefix+h.String()+"]")
	}
	return text
}

func containsAll(all, some []intentions.HeaderMatch) bool {
	return !slices.ContainsFunc(some, func(h intentions.HeaderMatch) bool { return !slices.Contains(all, h) })
}

func coversSource(list []string, one string) bool {
	return slices.Contains(list, "*") || one != "*" && Sources(list).Has(splitName(one))
}
