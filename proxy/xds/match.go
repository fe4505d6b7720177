package xds

import (
	"regexp"
	"regexp/syntax"
	"slices"
	"strings"
	"unicode"

	routepb "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	matcherpb "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"

	"github.com/meshd/meshd/intentions"
	userregex "github.com/meshd/meshd/internal/regex"
)

// anyPort matches the optional port in a Host header.
const anyPort = `(?::[0-9]*)?`

func exact(text string) *matcherpb.StringMatcher {
	return &matcherpb.StringMatcher{MatchPattern: &matcherpb.StringMatcher_Exact{Exact: text}}
}

func prefix(text string) *matcherpb.StringMatcher {
	return &matcherpb.StringMatcher{MatchPattern: &matcherpb.StringMatcher_Prefix{Prefix: text}}
}

// regex returns a matcher for the whole string, like all regular expressions in the mesh.
func regex(expression string) *matcherpb.StringMatcher {
	return &matcherpb.StringMatcher{MatchPattern: &matcherpb.StringMatcher_SafeRegex{SafeRegex: &matcherpb.RegexMatcher{Regex: expression}}}
}

// oneOf returns a regular expression that matches any of texts.
func oneOf(texts ...string) string {
	quoted := make([]string, len(texts))
	for i, text := range texts {
		quoted[i] = regexp.QuoteMeta(text)
	}
	return strings.Join(quoted, "|")
}

// valueMatcher returns nil for a condition that every value meets. It ignores Invert.
func (t *translator) valueMatcher(h intentions.HeaderMatch) *matcherpb.StringMatcher {
	switch {
	case h.Exact != "":
		return exact(h.Exact)
	case h.Prefix != "":
		return prefix(h.Prefix)
	case h.Suffix != "":
		return &matcherpb.StringMatcher{MatchPattern: &matcherpb.StringMatcher_Suffix{Suffix: h.Suffix}}
	case h.Regex != "":
		return regex(t.expression(h.Regex).String())
	default:
		return nil
	}
}

// header returns a matcher that requires the header to be present and, if value is not nil, to match it.
func header(name string, value *matcherpb.StringMatcher) *routepb.HeaderMatcher {
	if value == nil {
		return &routepb.HeaderMatcher{Name: name, HeaderMatchSpecifier: &routepb.HeaderMatcher_PresentMatch{PresentMatch: true}}
	}
	return &routepb.HeaderMatcher{Name: name, HeaderMatchSpecifier: &routepb.HeaderMatcher_StringMatch{StringMatch: value}}
}

// expression rewrites a user's regular expression into a form that Envoy is certain to accept and that is equivalent for ASCII. It removes
// group names and Unicode classes, which compile to such large programs that Envoy could reject the policy and keep the previous one.
// It first applies any changes, in order.
func (t *translator) expression(text string, changes ...func(*userregex.Expr) (*userregex.Expr, error)) *syntax.Regexp {
	parsed, err := userregex.Parse(text)
	for i := 0; err == nil && i < len(changes); i++ {
		parsed, err = changes[i](parsed)
	}
	if t.check(err); err != nil {
		return &syntax.Regexp{Op: syntax.OpNoMatch}
	}
	clip(parsed.Tree)
	return parsed.Tree
}

func clip(e *syntax.Regexp) {
	e.Name = ""
	if e.Op == syntax.OpCharClass {
		var kept []rune
		for pair := range slices.Chunk(e.Rune, 2) {
			if pair[0] <= unicode.MaxASCII {
				kept = append(kept, pair[0], min(pair[1], unicode.MaxASCII))
			}
		}
		if e.Rune = kept; len(kept) == 0 {
			e.Op = syntax.OpNoMatch
		}
	}
	for _, sub := range e.Sub {
		clip(sub)
	}
}

// looksAhead reports whether appending to the input can make an expression stop matching.
func looksAhead(e *syntax.Regexp) bool {
	return slices.Contains([]syntax.Op{syntax.OpEndLine, syntax.OpEndText, syntax.OpWordBoundary, syntax.OpNoWordBoundary}, e.Op) ||
		slices.ContainsFunc(e.Sub, looksAhead)
}
