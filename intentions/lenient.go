package intentions

import (
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"
)

// This file extends deny rules to the requests that frameworks send to the same handler. Express and ASP.NET ignore a path's letter
// case and trailing slash, Flask and Django ignore a method's letter case, and nearly all run the GET handler for HEAD.

// MatchesMethod reports whether a request method meets the rule's Methods condition.
func (r Rule) MatchesMethod(method string) bool { return matchesMethod(r.Action, r.Methods, method) }

func matchesMethod(action Action, listed []string, method string) bool {
	if len(listed) == 0 {
		return true
	}
	if action != Deny {
		return slices.Contains(listed, method)
	}

	isHead := strings.EqualFold(method, "HEAD")

	return slices.ContainsFunc(listed, func(m string) bool { return strings.EqualFold(m, method) || isHead && m == "GET" })
}

// matchesLeniently reports whether m matches a path, or what an application might make of it by decoding it, removing its
// parameters, and ignoring letter case and a trailing slash.
func (m *pathMatch) matchesLeniently(path string, loose *loosePath) bool {
	if m.resembles(path, m.text) {
		return true
	}

	hasParameters := m.kind != matchRegex && m.loose == "" // a rule for /a;b is not a rule for /a
	if hasParameters || !isLoose(path) && m.loose == m.text {
		return false
	}

	return m.resembles(loose.of(path), m.loose)
}

// resembles is like matches, but ignores letter case and a trailing slash. text is m.text or m.loose.
func (m *pathMatch) resembles(path, text string) bool {
	switch m.kind {
	case matchRegex: // compileRule has made it ignore case
		trimmed, hasSlash := strings.CutSuffix(path, "/")
		return m.re.match(path) || hasSlash && m.re.match(trimmed)
	case matchExact, matchPrefix:
		return ResemblesPath(path, text, m.kind == matchPrefix)
	case matchAny, matchSuffix:
		return true
	default:
		return true
	}
}

// ResemblesPath reports whether a path equals text, or starts with it if isPrefix is set, ignoring letter case and a trailing slash.
func ResemblesPath(path, text string, isPrefix bool) bool {
	stem, endsSegment := strings.CutSuffix(text, "/")
	rest, ok := cutPrefixFold(path, stem)

	if !isPrefix {
		return ok && (rest == "" || rest == "/")
	}

	return ok && (stem == "" || !endsSegment || rest == "" || rest[0] == '/')
}

// cutPrefixFold is strings.CutPrefix, ignoring case.
func cutPrefixFold(s, prefix string) (rest string, ok bool) {
	for _, want := range prefix {
		got, size := utf8.DecodeRuneInString(s)
		if size == 0 || got != want && foldRune(got) != foldRune(want) {
			return "", false
		}
		s = s[size:]
	}

	return s, true
}

// foldRune uppercases first, because some applications fold "ſ" and "ı" that way.
func foldRune(r rune) rune { return unicode.ToLower(unicode.ToUpper(r)) }

// lenientMatchNote explains why a deny rule matched a request that it doesn't spell out. It returns "" for any other match.
func lenientMatchNote(spec Rule, h *HTTPRequest) string {
	if spec.Action != Deny {
		return ""
	}

	spec.Action = Allow
	strict, err := compileRule(spec)

	switch {
	case err != nil:
		return ""
	case !strict.path.matches(h.Path):
		return "a deny rule ignores a path's letter case, trailing slash, encoding and parameters"
	case !spec.MatchesMethod(h.Method):
		return "a deny rule ignores a method's letter case, and GET includes HEAD"
	default:
		return ""
	}
}
