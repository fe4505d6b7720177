package traffic

import (
	"slices"
	"strings"

	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/regex"
)

// A pathTemplate is the new path of a rewrite or redirect that refers to capture groups.
type pathTemplate struct {
	text string
	find func(path string) []int
}

// UsesGroups reports whether the rule's rewrite or redirect refers to capture groups of Match.PathRegex.
func (r *Rule) UsesGroups() bool {
	highest := highestGroup(r.newPath())
	return highest > 0 && highest <= countGroups(r.Match.PathRegex)
}

func (r *Rule) newPath() string {
	switch {
	case r.Redirect != nil:
		return r.Redirect.Path
	case r.Rewrite != nil:
		return r.Rewrite.Path
	default:
		return ""
	}
}

// countGroups returns the number of capture groups in an expression, or -1 if it is invalid.
func countGroups(expression string) int {
	parsed, err := regex.Parse(expression)
	if err != nil {
		return -1
	}
	return parsed.Tree.MaxCap()
}

// groupAt returns the number of the group that text refers to at offset i, or 0. Any other "$" is literal, as in OData's /$metadata.
func groupAt(text string, i int) int {
	if text[i] == '$' && i+1 < len(text) && text[i+1] >= '1' && text[i+1] <= '9' {
		return int(text[i+1] - '0')
	}
	return 0
}

func highestGroup(text string) (n int) {
	for i := range len(text) {
		n = max(n, groupAt(text, i))
	}
	return n
}

func compileTemplate(r *Rule) *pathTemplate {
	if !r.UsesGroups() {
		return nil
	}
	find, _ := intentions.CompileRegexGroups(r.Match.PathRegex) // compileMatch reports the error
	return &pathTemplate{r.newPath(), find}
}

// groups are the values of $1 to $9.
type groups [9]string

// capture returns false if the path doesn't match, or if a group starts or ends within a percent-encoding.
func (t *pathTemplate) capture(path string) (g groups, ok bool) {
	splits := func(at int) bool { return strings.Contains(path[max(0, at-2):at], "%") }
	offsets := t.find(path)
	for i := range min(len(g), len(offsets)/2) {
		if from, to := offsets[2*i], offsets[2*i+1]; from >= 0 {
			if g[i] = path[from:to]; splits(from) || splits(to) {
				return g, false
			}
		}
	}
	return g, offsets != nil
}

// spells reports whether g differs from normal only in its encoding and in repeated slashes.
func (g *groups) spells(normal *groups) bool {
	return slices.EqualFunc(g[:], normal[:], func(a, b string) bool { return a == b || plainPath(a) == plainPath(b) })
}

// expand implements Action.AppendPath.
func (t *pathTemplate) expand(dst []byte, raw, normal string) []byte {
	const maxPath = 64 << 10 // a template can repeat a group
	values, ok := t.capture(normal)
	if !ok {
		return dst
	}
	if raw != normal { // keep the client's encoding: to many applications, a%2Fb isn't a/b
		if original, ok := t.capture(raw); ok && original.spells(&values) {
			values = original
		}
	}
	from := len(dst)
	for i := 0; i < len(t.text) && len(dst)-from <= maxPath; i++ {
		part := t.text[i : i+1]
		if n := groupAt(t.text, i); n > 0 {
			part = values[n-1] //nolint:gosec // groupAt returns at most 9
			i++
		}
		if len(dst) > from && dst[len(dst)-1] == '/' {
			part = strings.TrimLeft(part, "/")
		}
		dst = append(dst, part...)
	}
	if len(dst)-from > maxPath || escapes(view(dst[from:])) {
		return dst[:from]
	}
	return dst
}

// escapes reports whether an application could read a path as one that lacks some of the template's segments.
func escapes(path string) bool {
	first, readings, err := intentions.ReadAnyPath(path)
	return err != nil || first == intentions.OpaquePath && readings == nil || readings.Any(func(p string) bool {
		return strings.HasPrefix(p, "//") || strings.Contains(p+"/", "/./") || strings.Contains(p+"/", "/../")
	})
}
