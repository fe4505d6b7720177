package intentions

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/httptoken"
	"github.com/meshd/meshd/internal/regex"
)

// ErrInvalid is wrapped by every error about an invalid intention, key or rule.
var ErrInvalid = errors.New("invalid intention")

// An Action is the effect of an intention or a rule: allow or deny. The zero value allows nothing and is not
// valid in a rule.
type Action string

// The actions.
const (
	Allow Action = "allow"
	Deny  Action = "deny"
)

// An Intention allows or denies calls from a source to a destination. It has the same JSON form in the store
// and in the API.
type Intention struct {
	// Source is "web" (in the default namespace), "ns/web", "ns/*", "*" or "label:pci" for this mesh's trust
	// domain. For another trust domain, it is "spiffe://td/ns/x/svc/y", "spiffe://td/ns/x/svc/*" or
	// "spiffe://td/*".
	Source string `json:"source"`
	// Destination is "api", "ns/api", "ns/*" or "*".
	Destination string `json:"destination"`
	// Action applies to all traffic. Exactly one of Action and Rules is set.
	Action Action `json:"action,omitempty" keyword:"lower"`
	// Rules are evaluated for each HTTP request, and the first match wins. Non-HTTP traffic is denied.
	Rules []Rule `json:"rules,omitempty"`
	// Ports lists the destination ports that the intention covers, by default all. Requests to other ports are
	// denied, without falling back to another intention.
	Ports []string `json:"ports,omitempty"`
	// Reason is a free-form note, such as a ticket number.
	Reason string `json:"reason,omitempty"`
	// Expires is when the intention stops affecting decisions. If it is nil, the intention never expires.
	Expires *time.Time `json:"expires,omitempty"`
	// JWT is a token requirement that is checked before Action or Rules. Non-HTTP traffic is denied.
	JWT *JWTMatch `json:"jwt,omitempty"`
	// Mode specifies whether the intention is enforced.
	Mode Mode `json:"mode,omitempty" keyword:"lower"`
	// Observe is a proposed change that is observed while the intention itself remains enforced.
	Observe *Trial `json:"observe,omitempty"`
	// Temporary is access that overrides the fields above for a limited time, in order of expiry. The first entry that hasn't
	// expired applies. After the last one, the intention's own settings apply again.
	Temporary []Temporary `json:"temporary,omitempty"`
}

// RouteOnlyPort is a port name that, by convention, no service has. An intention that allows only this port lets its
// source use the destination's route and failover (see Policy.MayAllow), while the destination's instances deny it.
const RouteOnlyPort = "route-only"

// RouteOnly reports whether the intention covers only RouteOnlyPort.
func (i Intention) RouteOnly() bool { return len(i.Ports) == 1 && i.Ports[0] == RouteOnlyPort }

// A Rule allows or denies the HTTP requests that meet all of its conditions. A rule without conditions
// matches every request.
//
// At most one of Path, PathPrefix and PathRegex is set. Each is compared byte for byte with the normalized
// path, without the query string. A deny rule also matches the path as a lenient application might interpret
// it: with percent-encoding decoded once, with path parameters (";x" to the end of a segment) removed, and
// ignoring letter case and a trailing slash. For example, a deny rule for "/admin" matches "/Admin/" and
// "/admin;x", and one for "/a:b" matches "/a%3Ab", but an allow rule does not.
type Rule struct {
	Action Action `json:"action" keyword:"lower"`
	// Methods lists the methods; none means any. In a deny rule, letter case is ignored, and GET includes HEAD.
	Methods []string `json:"methods,omitempty"`
	// Path is the whole path.
	Path string `json:"path,omitempty"`
	// PathPrefix is compared as a plain string prefix: "/v1" also matches "/v10", but "/v1/" does not.
	PathPrefix string `json:"path_prefix,omitempty"`
	// PathRegex is an RE2 expression for the whole path, at most MaxRegex long.
	PathRegex string `json:"path_regex,omitempty"`
	// Headers are conditions that must all match.
	Headers []HeaderMatch `json:"headers,omitempty"`
	// Upgrades lists protocols that a request can upgrade to, such as "tcp" (case-insensitive). Rules cannot
	// inspect traffic after an upgrade, so an allow rule matches an upgrade request only if it lists the
	// protocol, except that websocket is always accepted. A deny rule that lists protocols matches only
	// requests to upgrade to one of them.
	Upgrades []string `json:"upgrades,omitempty"`
	// JWT is a condition on the end user's token.
	JWT *JWTMatch `json:"jwt,omitempty"`
}

// A HeaderMatch is a condition on one header. Exactly one of Present, Exact, Prefix, Suffix and Regex is set.
//
// A header can have several values. In an allow rule, the header must be present and every value must match.
// In a deny rule, one matching value is enough. Invert negates the test for each value: an allow rule then
// requires that no value matches, a deny rule needs only one value that does not match, and both match if the
// header is absent. Present with Invert matches an absent header. Values are compared byte for byte as they
// were sent, and comma-separated lists are not split.
//
// Many applications treat "_" in a header name as "-". Headers whose names differ only in that way therefore
// count in a deny rule, and must also meet the condition in an allow rule.
type HeaderMatch struct {
	// Name is case-insensitive.
	Name    string `json:"name"`
	Present bool   `json:"present,omitzero"`
	Exact   string `json:"exact,omitempty"`
	Prefix  string `json:"prefix,omitempty"`
	Suffix  string `json:"suffix,omitempty"`
	// Regex is an RE2 expression for the whole value, at most MaxRegex long.
	Regex  string `json:"regex,omitempty"`
	Invert bool   `json:"invert,omitzero"`
}

// Limits of one intention.
const (
	// MaxRegex is the longest regular expression, in bytes.
	MaxRegex = regex.MaxLength
	// MaxRules, MaxHeaders and MaxMethods limit the cost of evaluating one request.
	MaxRules   = 128
	MaxHeaders = 16
	MaxMethods = 32
	maxPorts   = 64
	maxReason  = 512
	maxPath    = 2048
	maxValue   = 1024
)

// Validate reports every problem in the intention as catalog.FieldErrors. It
// parses the regular expressions.
func (i Intention) Validate() error { return i.validate(true) }

// ValidateStored is like Validate, but for an intention that is already stored. It accepts "*" in a path, which used to be
// allowed and is still matched literally.
func (i Intention) ValidateStored() error { return i.validate(false) }

func (i Intention) validate(fresh bool) error {
	var p catalog.Problems
	if _, _, _, err := parseSource(i.Source); err != nil {
		p.Add("source", "%v", err)
	}
	if _, err := parseName(i.Destination); err != nil {
		p.Add("destination", "%v", destinationHint(i.Destination, err))
	}
	i.validateTerms(&p, fresh)
	i.validateObserve(&p, fresh)
	i.validateTemporary(&p, fresh)
	checkText(&p, "reason", i.Reason, maxReason)
	checkExpiry(&p, i.Expires)
	return p.Err()
}

func checkExpiry(p *catalog.Problems, expires *time.Time) {
	if expires != nil && (expires.Year() < 1970 || expires.Year() > 9999) {
		p.Add("expires", "%s is out of range: use a timestamp such as \"2030-01-31T18:00:00Z\"", expires.Format(time.RFC3339))
	}
}

// validateTerms checks the fields that an Intention shares with a Trial and a Temporary.
func (i Intention) validateTerms(p *catalog.Problems, fresh bool) {
	switch {
	case i.Action == "" && len(i.Rules) == 0:
		p.Add("action", "missing: set action to \"allow\" or \"deny\", or add HTTP rules")
	case i.Action != "" && len(i.Rules) > 0:
		p.Add("action", "action and rules are mutually exclusive: move the action into a final rule without conditions")
	case i.Action != "":
		checkAction(p, "action", i.Action)
	}
	if len(i.Rules) > MaxRules {
		p.Add("rules", "has %d rules, but at most %d are allowed: combine rules with path_prefix or path_regex", len(i.Rules), MaxRules)
	}
	for n, r := range i.Rules {
		p.Under(fmt.Sprintf("rules[%d]", n), r.validate(fresh))
	}
	i.validatePorts(p)
	p.Under("jwt", i.JWT.validate())
	if i.JWT != nil && i.Action == Deny {
		p.Add("jwt", "a deny intention covers every request, regardless of its token: to block specific users, put jwt in a deny rule")
	}
}

func (i Intention) validatePorts(p *catalog.Problems) {
	if len(i.Ports) > maxPorts {
		p.Add("ports", "has %d ports, but at most %d are allowed", len(i.Ports), maxPorts)
	}
	if len(i.Ports) > 0 && i.Action == Deny {
		p.Add("ports", "a deny intention always covers every port: remove ports, or use an allow intention that lists the ports to keep open")
	}
	for n, port := range i.Ports {
		at := fmt.Sprintf("ports[%d]", n)
		if err := catalog.CheckLabel(port); err != nil {
			p.Add(at, "%v; specify the name of one of the destination's ports", err)
		} else if slices.Contains(i.Ports[:n], port) {
			p.Add(at, "%q is listed twice: remove one", port)
		}
	}
}

// Validate reports every problem in the rule as catalog.FieldErrors.
func (r Rule) Validate() error { return r.validate(true) }

func (r Rule) validate(fresh bool) error {
	var p catalog.Problems
	if r.Action == "" {
		p.Add("action", "missing: must be \"allow\" or \"deny\"")
	} else {
		checkAction(&p, "action", r.Action)
	}
	if len(r.Methods) > MaxMethods {
		p.Add("methods", "has %d methods, but at most %d are allowed", len(r.Methods), MaxMethods)
	}
	for n, m := range r.Methods {
		at := fmt.Sprintf("methods[%d]", n)
		switch {
		case m == "*":
			p.Add(at, "\"*\" is not a method: omit methods to match all of them")
		case !httptoken.Valid(m):
			p.Add(at, "invalid HTTP method %q", m)
		case strings.ToUpper(m) != m:
			p.Add(at, "%q: methods are case-sensitive, so use %q", m, strings.ToUpper(m))
		case slices.Contains(r.Methods[:n], m):
			p.Add(at, "%q is listed twice: remove one", m)
		}
	}
	r.validatePath(&p, fresh)
	if len(r.Headers) > MaxHeaders {
		p.Add("headers", "has %d conditions, but at most %d are allowed", len(r.Headers), MaxHeaders)
	}
	for n, h := range r.Headers {
		p.Under(fmt.Sprintf("headers[%d]", n), h.Validate())
	}
	r.validateUpgrades(&p)
	p.Under("jwt", r.JWT.validate())
	return p.Err()
}

func (r Rule) validatePath(p *catalog.Problems, fresh bool) {
	set := 0
	for _, v := range []string{r.Path, r.PathPrefix, r.PathRegex} {
		if v != "" {
			set++
		}
	}
	if set > 1 {
		p.Add("path", "path, path_prefix and path_regex are mutually exclusive: keep only one")
	}
	checkPath(p, "path", r.Path, fresh)
	checkPath(p, "path_prefix", r.PathPrefix, fresh)
	if r.PathRegex != "" {
		if _, err := regex.Parse(r.PathRegex); err != nil {
			p.Add("path_regex", "%v", err)
		}
	}
}

// Validate reports every problem in the condition as catalog.FieldErrors.
func (h HeaderMatch) Validate() error {
	var p catalog.Problems
	if !httptoken.Valid(h.Name) {
		p.Add("name", "invalid header name %q: use a name such as \"x-team\"", h.Name)
	}
	if h.checkValues(&p) != 1 {
		p.Add("", "specify exactly one of present, exact, prefix, suffix and regex (to match an absent header, use present with invert = true)")
	}
	return p.Err()
}

// checkValues records any problems with the comparisons, and returns the number of comparisons that are set.
func (h HeaderMatch) checkValues(p *catalog.Problems) int {
	set := 0
	if h.Present {
		set++
	}
	for _, v := range []struct{ at, text string }{
		{"exact", h.Exact},
		{"prefix", h.Prefix},
		{"suffix", h.Suffix},
		{"regex", h.Regex},
	} {
		if v.text == "" {
			continue
		}
		set++
		if v.at != "regex" {
			checkText(p, v.at, v.text, maxValue)
		} else if _, err := regex.Parse(v.text); err != nil {
			p.Add(v.at, "%v", err)
		}
	}
	return set
}

func checkAction(p *catalog.Problems, at string, a Action) {
	if a == Allow || a == Deny {
		return
	}
	hint := ""
	if c := catalog.Closest(strings.ToLower(string(a)), []string{string(Allow), string(Deny)}); c != "" {
		hint = fmt.Sprintf(" (did you mean %q?)", c)
	}
	p.Add(at, "unknown action %q%s: must be \"allow\" or \"deny\"", a, hint)
}

// checkPath records a problem if v, a path or path prefix, could never match a normalized path.
func checkPath(p *catalog.Problems, at, v string, fresh bool) {
	if v == "" {
		return
	}
	if fresh && strings.Contains(v, "*") {
		p.Add(at, "%q: %s", v, wildcardHint(v, at == "path_prefix"))
		return
	}
	if len(v) > maxPath {
		p.Add(at, "has %d bytes, but at most %d are allowed", len(v), maxPath)
		return
	}
	if path, _, ok := strings.Cut(v, "?"); ok {
		p.Add(at, "%q: a path must not include a query string; use %q", v, path)
		return
	}
	normal, err := NormalizePath(v)
	switch {
	case err != nil:
		slashes := strings.NewReplacer("%2F", "/", "%2f", "/").Replace(v)
		if _, _, other := ReadPath(v); other == nil && slashes != v {
			p.Add(at, "%q: rules treat an encoded slash as a slash, and only path_prefix can allow it; use path_prefix = %q", v, slashes)
			return
		}
		p.Add(at, "%s", problemOf(err))
	case normal != v && at == "path_prefix" && isDotPrefix(v):
		p.Add(at, "%q ends in a dot segment, which normalized paths never contain: use %q", v, normal)
	case normal != v:
		p.Add(at, "%q never matches, because paths are normalized first: use %q", v, normal)
	}
}

// isDotPrefix reports whether the last segment of v is "." or "..".
func isDotPrefix(v string) bool {
	last := v[strings.LastIndexByte(v, '/')+1:]
	return last == "." || last == ".."
}

// checkText records a problem unless s is a single line of text of at most limit bytes.
func checkText(p *catalog.Problems, at, s string, limit int) {
	switch {
	case len(s) > limit:
		p.Add(at, "has %d bytes, but at most %d are allowed", len(s), limit)
	case !utf8.ValidString(s):
		p.Add(at, "is not valid UTF-8")
	case strings.ContainsFunc(s, unicode.IsControl):
		p.Add(at, "contains control characters, such as tabs or line breaks: use a single line of text")
	}
}

// Summary describes the intention in one line: its action or its rules in order, the ports, the JWT condition, any observed part,
// and any temporary access.
func (i Intention) Summary() string {
	text := string(i.Action)
	if len(i.Rules) > 0 {
		var b strings.Builder
		for _, r := range i.Rules {
			b.WriteString(r.String() + "; ")
		}
		text = b.String() + "else deny"
	}
	if len(i.Ports) > 0 {
		text += " on port " + strings.Join(i.Ports, ", ")
	}
	if i.JWT != nil {
		text = "with a " + i.JWT.String() + ": " + text
	}
	if i.Observe != nil {
		text += " (observing: " + i.with(*i.Observe).Summary() + ")"
	}
	if i.Mode == ModeObserve {
		text = "observe mode: " + text
	}
	for _, phase := range slices.Backward(i.Phases()[:len(i.Temporary)]) {
		text = phase.Summary() + ", until " + phase.Expires.UTC().Format(time.RFC3339) + "; then " + text
	}
	return text
}
