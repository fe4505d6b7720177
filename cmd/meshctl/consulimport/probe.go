package consulimport

import (
	"cmp"
	"maps"
	"regexp/syntax"
	"slices"
	"strings"

	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/regex"
)

// A Request is an HTTP request used to compare decisions. The zero value represents a TCP connection.
type Request struct {
	Method string `json:"method,omitempty"`
	Path   string `json:"path,omitempty"`
	Query  string `json:"query,omitempty"`
	// Headers is keyed by lowercase name.
	Headers map[string]string `json:"headers,omitempty"`
}

func (r Request) String() string {
	parts := []string{cmp.Or(r.Method, "a connection"), strings.TrimSuffix(r.Path+"?"+r.Query, "?")}
	for _, name := range slices.Sorted(maps.Keys(r.Headers)) {
		parts = append(parts, name+"="+r.Headers[name])
	}
	return strings.TrimSpace(strings.Join(parts, " "))
}

// HeaderValue implements intentions.HeaderLookup.
func (r Request) HeaderValue(name string, i int) ([]byte, bool) {
	value, ok := r.Headers[name]
	return []byte(value), ok && i == 0
}

// http returns the request in the form that rules evaluate, or nil for a connection or a path that the mesh rejects.
func (r Request) http() *intentions.HTTPRequest {
	if r.Method == "" {
		return nil
	}
	path, readings, err := intentions.ReadPath(r.Path)
	if err != nil {
		return nil
	}
	return &intentions.HTTPRequest{Method: r.Method, Path: path, Readings: readings, Headers: r}
}

// maxCombined limits how many rules are combined, because the number of combinations grows cubically.
const maxCombined = 16

// probes returns a connection, plus requests that match or narrowly miss the rules of either system.
func probes(theirs *intention, ours []intentions.Rule) []Request {
	if theirs != nil {
		for _, p := range theirs.permissions {
			ours = append(ours, p.rule())
		}
	}
	all := []Request{{}}
	for rules := range slices.Chunk(ours, maxCombined) {
		all = append(all, combinations(rules)...)
	}
	return all
}

// combinations returns the cross product of the methods, paths and headers that match or narrowly miss the rules.
func combinations(rules []intentions.Rule) (all []Request) {
	methods, paths, headers := []string{"GET", "POST", "PROPFIND"}, []string{"/", "/any-other-path"}, []map[string]string{nil}
	try := func(set map[string]string) {
		if !slices.ContainsFunc(headers, func(o map[string]string) bool { return maps.Equal(o, set) }) {
			headers = append(headers, maps.Clone(set))
		}
	}
	together := map[string]string{}
	for _, r := range rules {
		methods, paths = append(methods, r.Methods...), append(paths, around(r.Path+r.PathPrefix, r.PathRegex)...)
		if slices.Contains(r.Methods, "GET") {
			methods = append(methods, "HEAD")
		}
		if sample := around(r.Path+r.PathPrefix, r.PathRegex)[0]; !strings.HasSuffix(sample, "/") {
			paths = append(paths, sample+"/") // around has the opposite case
		}
		met := matchingHeaders(r.Headers)
		maps.Copy(together, met)
		try(met)
		for _, h := range r.Headers {
			set, name := maps.Clone(met), strings.ToLower(h.Name)
			for _, value := range around(h.Exact+h.Prefix+h.Suffix, h.Regex) {
				set[name] = value
				try(set)
			}
			delete(set, name)
			try(set)
		}
	}
	try(together)
	paths = slices.DeleteFunc(paths, func(p string) bool { return !strings.HasPrefix(p, "/") || strings.Contains(p, "?") })
	slices.Sort(methods)
	slices.Sort(paths)
	methods, paths = slices.Compact(methods), slices.Compact(paths)
	for _, set := range headers {
		for _, path := range paths {
			for _, method := range methods {
				all = append(all, Request{Method: method, Path: path, Headers: set})
			}
		}
	}
	return all
}

// matchingHeaders returns headers that satisfy all conditions, provided that no two apply to the same header.
func matchingHeaders(conditions []intentions.HeaderMatch) map[string]string {
	set := map[string]string{}
	for _, h := range conditions {
		if name := strings.ToLower(h.Name); !h.Invert {
			set[name] = around(h.Exact+h.Prefix+h.Suffix, h.Regex)[0]
		} else if !h.Present {
			set[name] = cmp.Or(set[name], "another")
		}
	}
	return set
}

// around returns the literal or sample matches of the expression, followed by near misses.
func around(literal, expression string) (all []string) {
	texts := []string{literal}
	if parsed, err := regex.ParseTransient(expression); err == nil && expression != "" {
		texts = samples(parsed.Tree.Simplify())
	}
	for _, text := range texts {
		text = cmp.Or(text, "x")
		all = append(all, text, text+"x", "x"+text, "/"+strings.TrimLeft(text, "/"), strings.TrimRight(text, "/")+"/x", strings.ToUpper(text), strings.ToLower(text))
		if len(text) > 1 {
			all = append(all, strings.ToValidUTF8(text[:len(text)-1], "x"))
		}
	}
	return all
}

const maxSamples = 16

// samples returns at least one sample string for re, covering as many of its alternatives as fit.
func samples(re *syntax.Regexp) (all []string) {
	switch re.Op {
	case syntax.OpLiteral:
		return []string{string(re.Rune)}
	case syntax.OpAnyChar, syntax.OpAnyCharNotNL:
		return []string{"a"}
	case syntax.OpCharClass:
		for _, r := range append([]rune("a1A-"), re.Rune...) {
			for span := range slices.Chunk(re.Rune, 2) {
				if span[0] <= r && r <= span[1] {
					return []string{string(r)}
				}
			}
		}
	case syntax.OpStar, syntax.OpQuest:
		return append(samples(re.Sub[0]), "")
	case syntax.OpAlternate, syntax.OpCapture, syntax.OpPlus:
		for _, sub := range re.Sub {
			all = append(all, samples(sub)...)
		}
		return all
	case syntax.OpConcat:
		all = []string{""}
		for _, sub := range re.Sub {
			var longer []string
			for _, tail := range samples(sub) {
				for _, head := range all {
					longer = append(longer, head+tail)
				}
			}
			all = longer[:min(len(longer), maxSamples)]
		}
		return all
	default:
	}
	return []string{""}
}
