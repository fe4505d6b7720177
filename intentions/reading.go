package intentions

import (
	"regexp"
	"slices"
	"strings"
)

const (
	// maxReadings limits the cost of a path, because each reading is evaluated separately.
	maxReadings = 32
	// maxSeveral is the maximum length of a path with many readings. Such paths consist of object keys and file names, which are shorter.
	maxSeveral = 4 << 10
)

// Readings are the possible interpretations of an ambiguous path, which is a path with encoded slashes, empty
// segments or dot segments.
type Readings struct {
	all []reading
	// If the path has several leading slashes, merged contains its readings with only one, and slashes is the number of extra slashes.
	merged  []reading
	slashes int
}

// Primary returns the form of a path that routes match and rewrite. That is the path that was returned along with r,
// except for an OpaquePath with readings. r may be nil.
func (r *Readings) Primary(path string) string {
	if r == nil {
		return path
	}
	return r.all[0].path
}

// Any reports whether test is true for any reading, either as rules see it or literally. It is false if r is nil.
func (r *Readings) Any(test func(path string) bool) bool {
	return r != nil && slices.ContainsFunc(r.all, func(one reading) bool { return test(one.path) || one.literal != one.path && test(one.literal) })
}

// A reading is one application's interpretation of a path.
type reading struct {
	// path is what rules are matched against. Repeated and encoded slashes become one slash and "." segments are removed, because
	// no rule contains them.
	path string
	// literal is path without those simplifications, for deny rules.
	literal string
	// encoded is true if the request path has an encoded slash. Only rules with a prefix or without a path can allow it.
	encoded bool
}

// ReadPath returns HTTPRequest.Path and HTTPRequest.Readings for a request whose path is forwarded unchanged. The path must
// start with "/" and have no query. The "*" of an OPTIONS request is returned as is.
//
// Nearly every path has only one reading, in which case readings is nil. The result is in the canonical form of NormalizePath.
// A path that is already in that form is returned without allocating.
//
// ReadPath rejects the same paths as NormalizePath, except that it accepts encoded slashes. It also rejects double-encoded
// letters, digits, slashes and other characters that affect a path's structure.
func ReadPath(path string) (first string, readings *Readings, err error) {
	if path == "*" {
		return path, nil, nil
	}
	has, err := scanPath(path, false)
	if err != nil {
		return "", nil, err
	}
	text := path
	if has&shapeSpelling != 0 {
		text = string(spell(path, true))
	}
	if has&shapePercent != 0 && encodedTwice(text) {
		return "", nil, targetError(path, 0, "double-encoded character")
	}
	if has&shapeSeveral == 0 {
		return text, nil, nil
	}
	readings = &Readings{slashes: len(text) - len(strings.TrimLeft(text, "/")) - 1}
	if readings.all, err = readAll(path, text); err != nil {
		return "", nil, err
	}
	if readings.slashes > 0 {
		if readings.merged, err = readAll(path, text[readings.slashes:]); err != nil {
			return "", nil, err
		}
	}
	if only := readings.all[0]; len(readings.all) == 1 && only.literal == only.path && !only.encoded {
		return only.path, nil, nil
	}
	return readings.all[0].path, readings, nil
}

// The percent-encodings that steps act on. Steps don't change how the rest of a path is interpreted.
const (
	encodedSlash     = "%2F"
	encodedDot       = "%2E"
	encodedSemicolon = "%3B"
)

// encodedTwice reports whether text, as returned by spell, has multiple layers of encoding on a byte that needs none, such as a
// letter, or that affects the path's structure. Other bytes may be double-encoded, as when a client embeds a URL in a path.
func encodedTwice(text string) bool {
	const percent = "%25"
	for {
		_, rest, found := strings.Cut(text, percent)
		if !found {
			return false
		}
		text = rest
		for strings.HasPrefix(rest, percent[1:]) {
			rest = rest[len(percent)-1:]
		}
		if len(rest) < 2 || !isHex(rest[0]) || !isHex(rest[1]) {
			continue
		}
		if c := unhex(rest[0])<<4 | unhex(rest[1]); unreserved(c) || c == '/' || c == '\\' || c == ';' || c < ' ' || c == 0x7f {
			return true
		}
	}
}

// decode decodes the dots and semicolons, and optionally the slashes, in a path returned by spell.
func decode(s string, slashes bool) string {
	i := strings.IndexByte(s, '%')
	if i < 0 {
		return s
	}
	b := make([]byte, i, len(s))
	copy(b, s)
	for ; i < len(s); i++ {
		c := s[i]
		if c == '%' {
			switch code := s[i : i+3]; {
			case code == encodedDot, code == encodedSemicolon, code == encodedSlash && slashes:
				c = unhex(s[i+1])<<4 | unhex(s[i+2])
				i += 2
			}
		}
		b = append(b, c)
	}
	return string(b)
}

// steps lists the transformations that an application might apply to a path before matching it, in any combination and order.
var steps = [...]func(string) string{
	func(s string) string { return decode(s, true) },
	func(s string) string { return decode(s, false) }, // some leave encoded slashes alone
	mergeSlashes,
	func(s string) string { return resolve(s, true) },
	func(s string) string { return resolve(s, false) },
	dropParameters,
}

// readOnce is the fast path for paths whose only irregularity is their slashes, such as "/@scope%2Fname" and
// "/thumb/https://a.example/b". No step produces a second reading of these. ok is false for any other path.
func readOnce(text string) (only reading, ok bool) {
	plain := decode(text, true)
	only = reading{path: mergeSlashes(plain), literal: strings.ReplaceAll(text, encodedDot, "."), encoded: strings.Contains(text, encodedSlash)}
	several := only.encoded && len(only.path) != len(plain) || strings.HasPrefix(plain, "//") ||
		strings.Contains(plain, "/.") || strings.Contains(plain, ";")
	return only, !several
}

// readAll returns the readings produced by every sequence of steps. text is the result of spell with keepDots set.
func readAll(path, text string) ([]reading, error) {
	if only, ok := readOnce(text); ok {
		return []reading{only}, nil
	}
	if len(text) > maxSeveral {
		return nil, targetError(path, 0, "the path is ambiguous and too long to check")
	}
	type state struct {
		text string
		url  bool // it was already parsed as a URL, which happens at most once
	}
	states := []state{{text: text}}
	add := func(s state) {
		if !slices.Contains(states, s) {
			states = append(states, s)
		}
	}
	var out []reading
	encoded := strings.Contains(text, encodedSlash)
	for next := 0; next < len(states); { // add appends to states
		s := states[next]
		next++
		if dotWithParameters(s.text) {
			return nil, targetError(path, 0, "dot segment with parameters")
		}
		r := reading{literal: strings.ReplaceAll(s.text, encodedDot, "."), encoded: encoded}
		r.path = dropDots(mergeSlashes(strings.ReplaceAll(r.literal, encodedSlash, "/")))
		if !slices.Contains(out, r) {
			out = append(out, r)
		}
		if len(out) > maxReadings {
			return nil, targetError(path, 0, "the path has too many possible interpretations")
		}
		for _, do := range steps {
			add(state{do(s.text), s.url})
		}
		if !s.url && strings.HasPrefix(s.text, "//") {
			add(state{pathAfterHost(s.text), true})
		}
	}
	return out, nil
}

func mergeSlashes(s string) string {
	if !strings.Contains(s, "//") {
		return s
	}
	b := make([]byte, 0, len(s))
	for i := range len(s) {
		if s[i] != '/' || i == 0 || s[i-1] != '/' {
			b = append(b, s[i])
		}
	}
	return string(b)
}

// resolve resolves dot segments. With slash set, a final dot segment leaves a trailing slash, as in RFC 3986, section 5.2.4.
// Some applications that treat paths as file names leave none.
func resolve(s string, slash bool) string {
	if !strings.Contains(s, "/.") {
		return s
	}
	segments := strings.Split(s[1:], "/")
	out := segments[:0]
	for i, segment := range segments {
		if segment != "." && segment != ".." {
			out = append(out, segment)
			continue
		}
		if segment == ".." && len(out) > 0 {
			out = out[:len(out)-1]
		}
		if slash && i == len(segments)-1 {
			out = append(out, "")
		}
	}
	return "/" + strings.Join(out, "/")
}

// dropDots removes "." segments. A final one leaves a trailing slash.
func dropDots(s string) string {
	for strings.Contains(s, "/./") {
		s = strings.ReplaceAll(s, "/./", "/")
	}
	if strings.HasSuffix(s, "/.") {
		return s[:len(s)-1]
	}
	return s
}

func dropParameters(s string) string {
	if !strings.Contains(s, ";") {
		return s
	}
	segments := strings.Split(s, "/")
	for i, segment := range segments {
		segments[i], _, _ = strings.Cut(segment, ";")
	}
	return strings.Join(segments, "/")
}

// pathAfterHost interprets s, which starts with "//", as a URL without a scheme, and returns the path after the host (RFC 3986, section 4.2).
func pathAfterHost(s string) string {
	s = strings.TrimLeft(s, "/")
	if i := strings.IndexByte(s, '/'); i >= 0 {
		return s[i:]
	}
	return "/"
}

// dotWithParameters reports whether s has a segment such as "..;x", which servers interpret inconsistently.
func dotWithParameters(s string) bool {
	s = decode(s, false)
	return strings.Contains(s, "/.;") || strings.Contains(s, "/..;")
}

// RuleFor returns a rule that allows exactly the request's method and path. For the path "*", the rule has no path condition. ok
// is false if no such rule exists, because the path has an encoded slash or "..", or because the method isn't valid in a rule.
func RuleFor(h *HTTPRequest) (r Rule, ok bool) {
	r = Rule{Action: Allow, Methods: []string{h.Method}, Path: h.Path}
	switch {
	case h.Path == anyResource:
		r.Path = ""
	case strings.Contains(h.Path, "*"):
		r.Path, r.PathRegex = "", regexp.QuoteMeta(h.Path)
	}
	if r.Validate() != nil {
		return Rule{}, false
	}
	if h.Readings == nil {
		return r, true
	}
	c, err := compileRule(r)
	if err != nil {
		return Rule{}, false
	}
	readings := h.Readings.all
	if h.Readings.slashes > 0 {
		readings = h.Readings.merged
	}
	for i := range readings {
		if !c.matchesPath(&HTTPRequest{Path: readings[i].path, reading: &readings[i]}, &loosePath{}) {
			return Rule{}, false
		}
	}
	return r, true
}
