package intentions

import (
	"bytes"
	"net/url"
	"strings"

	"github.com/meshd/meshd/intentions/jwt"
)

// tokenLocations names the header, and optionally the cookie and the query parameter, that can contain a provider's token.
type tokenLocations struct{ header, cookie, query string }

// find returns the request's token. No location takes precedence: a request with different tokens is rejected, because the
// application might read one that wasn't verified.
func (l tokenLocations) find(h *HTTPRequest) ([]byte, jwt.Problem) {
	var s tokenSearch
	if h.Headers != nil && !s.inHeader(h.Headers, l.header) {
		return nil, jwt.Several
	}
	for i := 0; l.cookie != "" && h.Headers != nil; i++ {
		line, ok := h.Headers.HeaderValue("cookie", i)
		if !ok {
			break
		}
		s.inPairs(line, l.cookie, ";", ";,", ";, \t")
	}
	if l.query != "" {
		s.inPairs([]byte(h.Query), l.query, "&", "&;")
	}
	switch {
	case !s.found:
		return nil, jwt.Missing
	case s.conflict:
		return nil, jwt.Several
	default:
		return s.token, jwt.None
	}
}

// A tokenSearch collects the values that an application could take for the token.
type tokenSearch struct {
	token    []byte
	found    bool // a value is in a configured location, rather than in one that only resembles it
	conflict bool
}

func (s *tokenSearch) add(value []byte, exact bool) {
	if len(value) > 0 { // logging out often leaves an empty cookie
		s.conflict = s.conflict || s.token != nil && !bytes.Equal(s.token, value)
		s.token, s.found = value, s.found || exact
	}
}

// inHeader returns false if the header is repeated.
func (s *tokenSearch) inHeader(headers HeaderLookup, name string) bool {
	_, repeated := headers.HeaderValue(name, 1)
	if others, ok := headers.(LookalikeLookup); ok && !repeated {
		_, repeated = others.Lookalike(name, 0)
	}
	value, _ := headers.HeaderValue(name, 0)
	switch scheme, rest, _ := bytes.Cut(value, []byte(" ")); {
	case equalFold(scheme, "bearer"):
		s.add(bytes.TrimLeft(rest, " "), true)
	case name != fieldAuthorization:
		s.add(value, true)
	case bytes.IndexByte(value, '.') >= 0: // some applications ignore the scheme; Basic credentials have no dots
		s.add(value, false)
	}
	return !repeated
}

// inPairs searches name=value pairs once for each set of separators: first the standard set, and then the sets of lenient parsers.
func (s *tokenSearch) inPairs(list []byte, name string, separators ...string) {
	for i, set := range separators {
		for pair := range bytes.FieldsFuncSeq(list, func(r rune) bool { return strings.ContainsRune(set, r) }) {
			key, value, _ := bytes.Cut(pair, []byte("="))
			if key = bytes.TrimSpace(key); resembles(unescaped(key), name) {
				s.add(unescaped(bytes.Trim(value, "\" \t")), i == 0 && string(key) == name)
			}
		}
	}
}

func unescaped(text []byte) []byte {
	if bytes.ContainsAny(text, "%+") {
		if plain, err := url.QueryUnescape(string(text)); err == nil {
			return []byte(plain)
		}
	}
	return text
}

// resembles reports whether a framework could read key as name. ASP.NET ignores case, PHP turns punctuation into "_" and
// stops at a NUL, and several frameworks read name[] and [name] as name.
func resembles(key []byte, name string) bool {
	fold := func(c byte) byte {
		switch {
		case c >= 'A' && c <= 'Z':
			return c - 'A' + 'a'
		case c == '.' || c == ' ' || c == '[':
			return '_'
		default:
			return c
		}
	}
	matches := func(key []byte) bool {
		for i := range len(name) {
			if i == len(key) || fold(key[i]) != fold(name[i]) {
				return false
			}
		}
		return len(key) == len(name) || strings.IndexByte("[]\x00", key[len(name)]) >= 0
	}
	return matches(bytes.TrimLeft(key, " ")) || matches(bytes.TrimLeft(key, " []"))
}
