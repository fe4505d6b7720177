package xds

import (
	"cmp"
	"net/http"
	"net/url"
	"regexp"
	"slices"
	"strings"

	rbacpb "github.com/envoyproxy/go-control-plane/envoy/config/rbac/v3"
	matcherpb "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	userregex "github.com/meshd/meshd/internal/regex"
	"github.com/meshd/meshd/proxy/envoy"
)

// The path and host spellings that Envoy evaluates. All others are denied.
const (
	// plainPath matches unambiguous paths, spelled as in rules: no empty or dot segments, no parameters, and only encodings of valid UTF-8
	// that intentions.NormalizePath preserves.
	plainPath    = `/|(?:/` + plainSegment + `)+/?`
	plainSegment = `(?:\.?\.?` + plainByte + `|\.\.\.)(?:\.|` + plainByte + `)*`
	plainByte    = `(?:[-A-Za-z0-9_~!$&'()*+,=:@]|%(?:2[0-46-9A-C]|3[AC-F]|40|5[BDE]|60|7[B-D])|` + encodedUTF8 + `)`
	encodedUTF8  = `%(?:C[2-9A-F]|D[0-9A-F]|E0%[AB][0-9A-F]|ED%[89][0-9A-F]|(?:E[1-9A-CEF]|F0%[9AB][0-9A-F]|F4%8[0-9A-F]|F[1-3]` + more + `)` + more + `)` + more
	more         = `%[89AB][0-9A-F]`

	// If no rule depends on the path, mesh-proxy forwards any path that matches loosePath but not pathHazard. The hazards are paths that it
	// rejects or that could have too many interpretations.
	loosePath  = `/(?:[!"$&-\[\]-~]|%[0-9A-Fa-f]{2})*`
	pathHazard = `(?i).*(?:(?:/|%2f)(?:(?:\.|%2e){1,2}(?:$|/|%2f|;|%3b)|;|%3b)|%00|%c[01]|%e0%[89]|%f[08c]%8).*|/(?:/|%2f).*|[!-~]{1000}.+`
	// A non-plain path that matches oddByte may satisfy intentions.Opaque.
	oddByte = `(?i).*%(?:25|5c|7f|[0189a-f]).*`

	// A path that matches encodedBackslash must not also match traversal: it has dots next to a separator, ignoring
	// blanks, or another layer of encoding that could hide them.
	encodedBackslash = `(?i).*%5c.*`
	traversal        = `(?i).*(?:%25|` + dot + dot + separator + `|` + separator + dot + `(?:$|[./;]|%2[ef]|%3b|%5c)).*`
	dot              = `(?:\.|%2e)` + blanks
	separator        = `(?:/|%2f|%5c)` + blanks
	blanks           = `(?:%[01][0-9a-f]|%20)*`

	plainTarget = `[!"$-~]+`
	plainValue  = `[ -~]*`
	validPort   = `(?::(?:[1-9][0-9]{0,3}|[1-5][0-9]{4}|6[0-4][0-9]{3}|65[0-4][0-9]{2}|655[0-2][0-9]|6553[0-5]))?`
	// plainHost matches the output of intentions.NormalizeHost. validHost also matches hosts that it would change.
	plainHost = `[-a-z0-9_]+(?:\.[-a-z0-9_]+)*` + validPort
	validHost = `(?:[-A-Za-z0-9_]+(?:\.[-A-Za-z0-9_]+)*\.?|\[::1\])` + validPort
	shortHost = `[!-~]{1,253}`
)

// A branch is one way for a request to be allowed. The zero value allows all.
type branch struct {
	// needs lists the permissions that must all match.
	needs []*rbacpb.Permission
	// single lists the headers that must have at most one value, without a comma. Envoy joins the values of some headers, and for the others
	// accepts a match on any value.
	single []string
}

func (b branch) and(o branch) branch {
	return branch{slices.Concat(b.needs, o.needs), slices.Compact(slices.Sorted(slices.Values(slices.Concat(b.single, o.single))))}
}

// wellFormed returns the permission required of every request, so that none passes that mesh-proxy would reject with a 400.
func wellFormed() *rbacpb.Permission {
	hazard := anyOf(path(regex(pathHazard)), allOf(path(regex(encodedBackslash)), path(regex(traversal))))
	return allOf(
		has(":path", regex(plainTarget)), has(":authority", regex(validHost)), has(":authority", regex(shortHost)),
		anyOf(path(regex(plainPath)), allOf(path(regex(loosePath)), not(hazard))),
		not(anyOf(has("content_length", nil), has("transfer_encoding", nil))),
	)
}

// branches returns the ways in which a request can be allowed by all of the given intentions.
func (t *translator) branches(by []intentions.Intention) []branch {
	if len(by) == 1 {
		return t.branchesOf(by[0])
	}
	var tie branch
	for _, i := range by {
		var ways []*rbacpb.Permission
		for _, b := range t.branchesOf(i) {
			ways, tie = append(ways, allOf(b.needs...)), tie.and(branch{single: b.single})
		}
		if len(ways) == 0 {
			return nil
		}
		if i.Action != intentions.Allow {
			tie.needs = append(tie.needs, anyOf(ways...))
		}
	}
	return []branch{tie}
}

// branchesOf returns one branch per allow rule: the rule matches, and no earlier deny rule can match.
func (t *translator) branchesOf(i intentions.Intention) (all []branch) {
	if i.JWT != nil || i.Action == intentions.Deny {
		return nil
	}
	if i.Action == intentions.Allow {
		return []branch{{}}
	}
	var undenied branch
	readsPaths := false
	for _, r := range i.Rules {
		conditions, premise, whole := t.rule(r)
		if !readsPaths && t.pathCondition(r) != nil { // later rules must not allow a path that this one can't parse
			readsPaths, undenied = true, undenied.and(branch{needs: []*rbacpb.Permission{anyOf(path(regex(plainPath)), not(path(regex(oddByte))))}})
		}
		if r.Action == intentions.Deny {
			undenied = undenied.and(premise).and(branch{needs: []*rbacpb.Permission{not(allOf(conditions...))}})
		} else if whole {
			all = append(all, undenied.and(premise).and(branch{needs: conditions}))
		}
	}
	return all
}

// rule returns a rule's conditions, and the premise under which they mean the same as in mesh-proxy. whole is false if some conditions were
// omitted because Envoy can't evaluate them.
func (t *translator) rule(r intentions.Rule) (conditions []*rbacpb.Permission, premise branch, whole bool) {
	deny, whole := r.Action == intentions.Deny, r.JWT == nil
	if len(r.Methods) > 0 {
		conditions = append(conditions, has(":method", regex(methodExpression(r))))
	}
	if condition := t.pathCondition(r); condition != nil {
		conditions, premise.needs = append(conditions, condition), append(premise.needs, path(regex(plainPath)))
	}
	for _, h := range r.Headers {
		if !envoy.Sees(h.Name) {
			whole = false
			continue
		}
		condition, more := t.headerCondition(h, deny)
		conditions, premise = append(conditions, condition), premise.and(more)
	}
	switch {
	case !deny:
		named := regex("(?i)" + oneOf(append([]string{catalog.UpgradeWebSocket}, r.Upgrades...)...))
		conditions = append(conditions, anyOf(not(has("upgrade", nil)), has("upgrade", named)))
	case len(r.Upgrades) > 0:
		conditions = append(conditions, has("upgrade", regex("(?i).*(?:"+oneOf(r.Upgrades...)+").*")))
	}
	return conditions, premise, whole
}

// methodExpression returns a regular expression that is equivalent to r.MatchesMethod.
func methodExpression(r intentions.Rule) string {
	if r.Action != intentions.Deny {
		return oneOf(r.Methods...)
	}
	methods := r.Methods
	if r.MatchesMethod(http.MethodHead) && !slices.Contains(methods, http.MethodHead) {
		methods = append(slices.Clip(methods), http.MethodHead)
	}
	return "(?i)" + oneOf(methods...)
}

// pathCondition returns a rule's condition on plain paths, or nil if the rule applies to all paths.
func (t *translator) pathCondition(r intentions.Rule) *rbacpb.Permission {
	switch {
	case r.Path+r.PathPrefix+r.PathRegex == "" || r.PathPrefix == "/":
		return nil
	case r.Action == intentions.Deny:
		return t.deniedPaths(r)
	case r.PathRegex != "":
		return path(regex(t.expression(r.PathRegex).String()))
	case r.Path != "":
		return path(exact(r.Path))
	default:
		return path(prefix(r.PathPrefix))
	}
}

// deniedPaths is pathCondition for a deny rule, which ignores letter case and a trailing slash, and also covers the decoded path.
func (t *translator) deniedPaths(r intentions.Rule) *rbacpb.Permission {
	encoded := path(regex(`.*%.*`)) // Envoy can't decode it
	if r.PathRegex != "" {
		lenient := t.expression(r.PathRegex, (*userregex.Expr).IgnoreCase, (*userregex.Expr).IgnoreTrailingSlash)
		return anyOf(path(regex(lenient.String())), encoded)
	}

	text := cmp.Or(r.Path, r.PathPrefix)
	decoded, err := url.PathUnescape(text)
	t.check(err)

	stem, hasSlash := strings.CutSuffix(decoded, "/")
	rest := `.*`
	if r.Path != "" {
		rest = `/?`
	} else if hasSlash {
		rest = `(?:/.*)?`
	}

	condition := path(regex(anyCase(stem) + rest))
	if strings.ContainsAny(text, "%!$&'()*+,;=:@") { // only these can appear encoded in a plain path
		return anyOf(condition, encoded)
	}
	return condition
}

// anyCase returns a regular expression for text in any letter case. That includes the four non-ASCII letters that fold to ASCII.
func anyCase(text string) string {
	folded := regexp.QuoteMeta(strings.ToLower(strings.ToUpper(text)))
	return "(?i)" + strings.NewReplacer("i", "(?:i|%C4%B[01])", "k", "(?:k|%E2%84%AA)", "s", "(?:s|%C5%BF)").Replace(folded)
}

func (t *translator) headerCondition(h intentions.HeaderMatch, deny bool) (condition *rbacpb.Permission, premise branch) {
	name := strings.ToLower(h.Name)
	if name == "host" {
		condition, premise.needs = has(":authority", t.valueMatcher(h)), []*rbacpb.Permission{has(":authority", regex(plainHost))}
		if deny != h.Invert && !h.Present {
			condition = anyOf(condition, has(":authority", regex(t.virtualHost(h))))
		}
	} else {
		condition = has(name, t.valueMatcher(h))
		for _, other := range lookalikes(name) {
			premise.needs = append(premise.needs, not(has(other, nil)))
		}
		if !h.Present {
			premise.needs, premise.single = append(premise.needs, anyOf(not(has(name, nil)), has(name, regex(plainValue)))), []string{name}
		}
	}
	if h.Invert {
		condition = not(condition)
	}
	return condition, premise
}

// virtualHost returns an expression for all hosts that a server would treat as one that matches h. Servers ignore case, a trailing dot, and
// the port.
func (t *translator) virtualHost(h intentions.HeaderMatch) string {
	if h.Regex != "" {
		e := t.expression(h.Regex)
		if looksAhead(e) {
			return `.*:.*`
		}
		return `(?:` + e.String() + `)` + anyPort
	}
	text := strings.Replace(strings.ToLower(h.Exact+h.Prefix+h.Suffix), ".:", ":", 1)
	if h.Prefix != "" {
		return regexp.QuoteMeta(text) + `.*`
	}
	if len(text) > 1 {
		text = strings.TrimSuffix(text, ".")
	}
	if h.Suffix != "" {
		return `.*` + regexp.QuoteMeta(text) + anyPort
	}
	return regexp.QuoteMeta(text) + anyPort
}

// lookalikes returns the other names that equal name when "_" is treated as "-".
func lookalikes(name string) []string {
	all := []string{name}
	for i := range len(name) {
		if other, ok := map[byte]string{'-': "_", '_': "-"}[name[i]]; ok {
			for _, known := range all {
				all = append(all, known[:i]+other+known[i+1:])
			}
		}
	}
	return all[1:]
}

func has(name string, value *matcherpb.StringMatcher) *rbacpb.Permission {
	return &rbacpb.Permission{Rule: &rbacpb.Permission_Header{Header: header(name, value)}}
}

func path(m *matcherpb.StringMatcher) *rbacpb.Permission {
	return &rbacpb.Permission{Rule: &rbacpb.Permission_UrlPath{UrlPath: &matcherpb.PathMatcher{Rule: &matcherpb.PathMatcher_Path{Path: m}}}}
}

func not(p *rbacpb.Permission) *rbacpb.Permission {
	return &rbacpb.Permission{Rule: &rbacpb.Permission_NotRule{NotRule: p}}
}

func allOf(all ...*rbacpb.Permission) *rbacpb.Permission {
	switch len(all) {
	case 0:
		return &rbacpb.Permission{Rule: &rbacpb.Permission_Any{Any: true}}
	case 1:
		return all[0]
	default:
		return &rbacpb.Permission{Rule: &rbacpb.Permission_AndRules{AndRules: &rbacpb.Permission_Set{Rules: all}}}
	}
}

// anyOf requires at least one argument.
func anyOf(all ...*rbacpb.Permission) *rbacpb.Permission {
	if len(all) == 1 {
		return all[0]
	}
	return &rbacpb.Permission{Rule: &rbacpb.Permission_OrRules{OrRules: &rbacpb.Permission_Set{Rules: all}}}
}
