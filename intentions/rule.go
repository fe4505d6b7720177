package intentions

import (
	"bytes"
	"fmt"
	"regexp"
	"strings"
	"unsafe"
)

// A condition identifies the part of a rule that failed to match.
type condition int

const (
	condNone   condition = -1 // all conditions match
	condMethod condition = -2
	condPath   condition = -3
	// condUpgrade: the request asks for a protocol upgrade that the rule doesn't cover
	condUpgrade condition = -4
	// 0 and up: the index of the header condition that fails
)

// A rule is a compiled Rule.
type rule struct {
	action  Action
	methods []string
	path    pathMatch
	headers []headerMatch
	// upgrades is Rule.Upgrades.
	upgrades []string
	// token is nil if no token is required. It's the most expensive check, so the entry performs it after mismatch.
	token *tokenMatch
}

type matchKind uint8

const (
	matchAny matchKind = iota
	matchExact
	matchPrefix
	matchSuffix
	matchRegex
)

type pathMatch struct {
	kind  matchKind
	text  string
	loose string // text after loosen; empty if only text is compared
	re    *pattern
}

type headerMatch struct {
	name   string // lower case
	kind   matchKind
	text   string
	re     *pattern
	invert bool
}

func compileRule(r Rule) (rule, error) {
	c := rule{action: r.Action, methods: r.Methods, upgrades: r.Upgrades}
	switch {
	case r.Path != "":
		c.path = pathMatch{kind: matchExact, text: r.Path, loose: looseText(r.Path)}
	case r.PathPrefix != "":
		c.path = pathMatch{kind: matchPrefix, text: r.PathPrefix, loose: looseText(r.PathPrefix)}
	case r.PathRegex != "":
		re, err := compilePattern(patternKey{text: r.PathRegex, ignoreCase: r.Action == Deny})
		if err != nil {
			return rule{}, err
		}
		c.path = pathMatch{kind: matchRegex, re: re}
	}
	for _, h := range r.Headers {
		m, err := compileHeader(h)
		if err != nil {
			return rule{}, err
		}
		c.headers = append(c.headers, m)
	}
	return c, nil
}

func compileHeader(h HeaderMatch) (m headerMatch, err error) {
	m = headerMatch{name: strings.ToLower(h.Name), invert: h.Invert}
	switch {
	case h.Exact != "":
		m.kind, m.text = matchExact, h.Exact
	case h.Prefix != "":
		m.kind, m.text = matchPrefix, h.Prefix
	case h.Suffix != "":
		m.kind, m.text = matchSuffix, h.Suffix
	case h.Regex != "":
		m.kind = matchRegex
		m.re, err = compileRegex(h.Regex)
	}
	return m, err
}

// mismatch returns the first condition of the rule that the request fails, or
// condNone.
func (r *rule) mismatch(h *HTTPRequest, loose *loosePath) condition {
	if !matchesMethod(r.action, r.methods, h.Method) {
		return condMethod
	}
	if !r.matchesPath(h, loose) {
		return condPath
	}
	for i := range r.headers {
		if !r.headers[i].holdsWithLookalikes(h.Headers, r.action == Deny) {
			return condition(i)
		}
	}
	if !r.mayUpgrade(h.Headers) {
		return condUpgrade
	}
	return condNone
}

// matchesPath reports whether the rule matches the path. Ambiguity is resolved in favor of denying.
func (r *rule) matchesPath(h *HTTPRequest, loose *loosePath) bool {
	if h.Path == OpaquePath {
		return true // it might match; see entry.decide
	}
	if r.action == Deny {
		return r.path.matchesLeniently(h.Path, loose) || h.reading != nil && r.path.resembles(h.reading.literal, r.path.text)
	}
	return r.path.matches(h.Path) && (h.reading == nil || !h.reading.encoded || r.path.kind == matchAny || r.path.kind == matchPrefix)
}

func (m *pathMatch) matches(path string) bool {
	switch m.kind {
	case matchExact:
		return path == m.text
	case matchPrefix:
		return strings.HasPrefix(path, m.text) || path == anyResource && m.text == "/"
	case matchRegex:
		return m.re.match(path)
	case matchAny, matchSuffix:
		return true
	default:
		return false
	}
}

// holds reports whether the condition is met. It fails closed: an allow rule needs every value to match, and a deny rule needs only one.
func (m *headerMatch) holds(headers HeaderLookup, deny bool) bool {
	n := 0
	for ; headers != nil; n++ {
		v, ok := headers.HeaderValue(m.name, n)
		if !ok {
			break
		}
		if m.kind == matchAny {
			return !m.invert
		}
		if met := m.met(v) != m.invert; met == deny {
			return deny
		}
	}
	if n == 0 {
		return m.invert
	}
	// All values were checked: none failed an allow rule, or none matched a deny rule.
	return !deny
}

// holdsWithLookalikes is like holds, but accounts for applications that may treat lookalike fields as the named header. An
// allow rule must match under both interpretations, and a deny rule under either.
func (m *headerMatch) holdsWithLookalikes(headers HeaderLookup, deny bool) bool {
	if m.holds(headers, deny) == deny {
		return deny
	}
	if m.name == "host" && deny != m.invert && m.namesHost(headers) {
		return deny
	}
	others, ok := headers.(LookalikeLookup)
	for n := 0; ok; n++ {
		var v []byte
		if v, ok = others.Lookalike(m.name, n); ok && (m.met(v) != m.invert) == deny {
			return deny
		}
	}
	return !deny
}

// namesHost compares hosts the way servers select a virtual host: ignoring case, a trailing dot and, as most do, the port.
func (m *headerMatch) namesHost(headers HeaderLookup) bool {
	if headers == nil {
		return false
	}
	host, ok := headers.HeaderValue(m.name, 0)
	name := host
	if colon := bytes.LastIndexByte(host, ':'); colon > bytes.LastIndexByte(host, ']') {
		name = host[:colon]
	}
	lower := *m
	lower.text = strings.ToLower(m.text) // the host is also lowercase
	lower.text = strings.Replace(lower.text, ".:", ":", 1)
	if m.kind != matchPrefix && len(lower.text) > 1 {
		lower.text = strings.TrimSuffix(lower.text, ".")
	}
	return ok && (lower.met(host) || lower.met(name))
}

func (m *headerMatch) met(v []byte) bool {
	return m.metBy(unsafe.String(unsafe.SliceData(v), len(v))) //nolint:gosec // metBy doesn't retain the string
}

func (m *headerMatch) metBy(v string) bool {
	switch m.kind {
	case matchExact:
		return v == m.text
	case matchPrefix:
		return strings.HasPrefix(v, m.text)
	case matchSuffix:
		return strings.HasSuffix(v, m.text)
	case matchRegex:
		return m.re.match(v)
	case matchAny:
		return true
	default:
		return false
	}
}

// A loosePath lazily computes and caches the loose form of a path.
type loosePath struct {
	text string
	done bool
}

func (l *loosePath) of(path string) string {
	if !l.done {
		l.text, l.done = LoosePath(path), true
	}
	return l.text
}

// isLoose reports whether a lenient application might interpret the path differently.
func isLoose(path string) bool {
	return strings.IndexByte(path, ';') >= 0 || strings.IndexByte(path, '%') >= 0
}

// looseText returns the loose form of a rule's path, for comparison with the loose form of a request path. It returns "" if the
// rule's path has parameters itself.
func looseText(text string) string {
	if strings.Contains(text, ";") || strings.Contains(text, "%3B") {
		return ""
	}
	return LoosePath(text)
}

// LoosePath returns the loose form of a normalized path, with each percent-encoding decoded once and segment parameters removed.
// It allocates only if the path contains "%" or ";".
func LoosePath(path string) string {
	if !isLoose(path) {
		return path
	}
	b := make([]byte, 0, len(path))
	skip := false
	for i := 0; i < len(path); i++ {
		c := path[i]
		if c == '%' && i+2 < len(path) {
			c = unhex(path[i+1])<<4 | unhex(path[i+2])
			i += 2
		}
		switch {
		case path[i] == '/':
			skip = false
			if len(b) == 0 || b[len(b)-1] != '/' {
				b = append(b, '/')
			}
		case c == ';':
			skip = true
		case !skip:
			b = append(b, c)
		}
	}
	return string(b)
}

// ParseHTTPRule parses the short form of a rule, "METHODS PATH", as in "GET,HEAD /v1/*":
//
//   - METHODS is a comma-separated list, or "*" for any;
//   - PATH is a whole path; "/v1/*" is everything that starts with "/v1/";
//     "~" before it makes it an RE2 expression; "*" is any path.
//
// The returned rule is valid. Errors wrap ErrInvalid.
func ParseHTTPRule(action Action, text string) (Rule, error) {
	methods, path, ok := strings.Cut(strings.TrimSpace(text), " ")
	path = strings.TrimLeft(path, " ")
	if !ok || path == "" {
		return Rule{}, fmt.Errorf("%w: rule %q: expected METHODS PATH, such as \"GET,HEAD /v1/*\"", ErrInvalid, text)
	}
	r := Rule{Action: action}
	if methods != "*" {
		r.Methods = strings.Split(methods, ",")
	}
	switch {
	case path == "*":
	case path[0] == '~':
		if r.PathRegex = path[1:]; r.PathRegex == "" {
			return Rule{}, fmt.Errorf("%w: rule %q: expected an RE2 expression after \"~\"", ErrInvalid, text)
		}
	case strings.Contains(path[:len(path)-1], "*"):
		return Rule{}, fmt.Errorf("%w: rule %q: \"*\" is allowed only at the end of a path; for other patterns, use \"~\" followed by an RE2 expression", ErrInvalid, text)
	case strings.HasSuffix(path, "*"):
		r.PathPrefix = strings.TrimSuffix(path, "*")
	default:
		r.Path = path
	}
	if err := r.Validate(); err != nil {
		return Rule{}, fmt.Errorf("%w: rule %q: %w", ErrInvalid, text, err)
	}
	return r, nil
}

// String formats the rule on one line: the action, the short form that ParseHTTPRule accepts, and then any header, upgrade and
// JWT conditions in brackets.
func (r Rule) String() string {
	var b strings.Builder
	b.WriteString(string(r.Action))
	b.WriteByte(' ')
	b.WriteString(r.HTTP())
	for _, h := range r.Headers {
		b.WriteString(" [" + h.String() + "]")
	}
	if len(r.Upgrades) > 0 {
		b.WriteString(" [upgrade to " + strings.Join(r.Upgrades, ", ") + "]")
	}
	if r.JWT != nil {
		b.WriteString(" [" + r.JWT.String() + "]")
	}
	return b.String()
}

// HTTP returns the methods and path in the form that ParseHTTPRule accepts. A path with a literal "*" is written as a regular
// expression, because the short form can't express it otherwise.
func (r Rule) HTTP() string {
	methods, path := "*", "*"
	if len(r.Methods) > 0 {
		methods = strings.Join(r.Methods, ",")
	}
	switch {
	case r.PathRegex != "":
		path = "~" + r.PathRegex
	case r.Path != "" && strings.Contains(r.Path, "*"):
		path = "~" + regexp.QuoteMeta(r.Path)
	case r.Path != "":
		path = r.Path
	case strings.Contains(r.PathPrefix, "*"):
		path = "~" + regexp.QuoteMeta(r.PathPrefix) + ".*"
	case r.PathPrefix != "":
		path = r.PathPrefix + "*"
	}
	return methods + " " + path
}

// String returns the condition in one line, such as `x-team exact "batch"`.
func (h HeaderMatch) String() string {
	not := ""
	if h.Invert {
		not = "not "
	}
	switch {
	case h.Exact != "":
		return fmt.Sprintf("%s %sexact %q", h.Name, not, h.Exact)
	case h.Prefix != "":
		return fmt.Sprintf("%s %sprefix %q", h.Name, not, h.Prefix)
	case h.Suffix != "":
		return fmt.Sprintf("%s %ssuffix %q", h.Name, not, h.Suffix)
	case h.Regex != "":
		return fmt.Sprintf("%s %sregex %q", h.Name, not, h.Regex)
	default:
		return h.Name + " " + not + "present"
	}
}
