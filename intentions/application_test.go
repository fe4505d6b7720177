package intentions_test

import (
	"math/rand/v2"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/meshd/meshd/intentions"
)

// This file models how applications read paths, without the package's own code: each
// takes some of the habits below, in some order, and looks at what comes out. No
// request may reach one that sees what policy denies.

// habits are each used once at most: nothing decodes twice here, for that is refused.
var habits = []func(string) string{
	func(p string) string { return unescape(p, true) },
	func(p string) string { return unescape(p, false) },
	func(p string) string { return slashes.ReplaceAllString(p, "/") },
	removeDots,
	func(p string) string { // as for a file, which has no slash behind it
		if strings.HasSuffix(p, "/") {
			return p
		}
		return path.Clean(p)
	},
	func(p string) string { return parameters.ReplaceAllString(p, "") },
	func(p string) string { // a URL without its scheme
		if rest := strings.TrimLeft(p, "/"); strings.HasPrefix(p, "//") {
			_, behind, _ := strings.Cut(rest, "/")
			return "/" + behind
		}
		return p
	},
}

var (
	escapes    = regexp.MustCompile(`%[0-9A-Fa-f]{2}`)
	letters    = regexp.MustCompile(`%(6[0-9A-Fa-f]|2[Ee])`)
	slashes    = regexp.MustCompile(`/+`)
	parameters = regexp.MustCompile(`;[^/]*`)
	nothing    = regexp.MustCompile(`/(\./|/)*`) // between two slashes
)

// unescape decodes a path once, its slashes if asked for.
func unescape(p string, slashes bool) string {
	return escapes.ReplaceAllStringFunc(p, func(e string) string {
		if !slashes && strings.EqualFold(e, "%2f") {
			return e
		}
		hex := "0123456789abcdef"
		low := strings.ToLower(e)
		return string([]byte{byte(strings.IndexByte(hex, low[1])<<4 | strings.IndexByte(hex, low[2]))})
	})
}

// removeDots is the algorithm of RFC 3986, section 5.2.4, step by step.
func removeDots(in string) string {
	out := ""
	for in != "" {
		switch {
		case strings.HasPrefix(in, "/./"):
			in = in[2:]
		case in == "/.":
			in = "/"
		case strings.HasPrefix(in, "/../"):
			in, out = in[3:], out[:max(0, strings.LastIndexByte(out, '/'))]
		case in == "/..":
			in, out = "/", out[:max(0, strings.LastIndexByte(out, '/'))]
		default:
			end := strings.IndexByte(in[1:], '/') + 1
			if end == 0 {
				end = len(in)
			}
			out, in = out+in[:end], in[end:]
		}
	}
	return out
}

// sights returns all that applications make of a path.
func sights(target string) []string {
	seen := map[string]bool{}
	var read func(p string, left []int)
	read = func(p string, left []int) {
		seen[p] = true
		for i, habit := range left {
			if next := habits[habit](p); next != p {
				read(next, slices.Delete(slices.Clone(left), i, i+1))
			}
		}
	}
	read(target, []int{0, 1, 2, 3, 4, 5, 6})
	out := make([]string, 0, len(seen))
	for p := range seen {
		out = append(out, p)
	}
	slices.Sort(out)
	return out
}

// A small policy, and the same as an application would say it, of a path without
// what no rule can tell apart: more slashes than one, and ".".
type smallPolicy struct {
	rules  []intentions.Rule
	allows func(path string) bool
}

func smallPolicies() []smallPolicy {
	a, d := intentions.Allow, intentions.Deny
	under := func(prefix, p string) bool { return strings.HasPrefix(p, prefix) }
	return []smallPolicy{
		{[]intentions.Rule{{Action: a, PathPrefix: "/a/"}}, func(p string) bool { return under("/a/", p) }},
		{[]intentions.Rule{{Action: d, PathPrefix: "/b"}, {Action: a}}, func(p string) bool { return !under("/b", strings.ToLower(p)) }},
		{
			[]intentions.Rule{{Action: d, Path: "/a/b"}, {Action: a}},
			func(p string) bool { return !strings.EqualFold(strings.TrimSuffix(p, "/"), "/a/b") },
		},
		{
			[]intentions.Rule{{Action: d, PathPrefix: "/a/b"}, {Action: a, PathPrefix: "/a"}},
			func(p string) bool { return under("/a", p) && !under("/a/b", strings.ToLower(p)) },
		},
		{
			[]intentions.Rule{{Action: a, Path: "/a/b"}, {Action: a, PathRegex: "/b/[ab]+"}},
			regexp.MustCompile(`^/(a/b|b/[ab]+)$`).MatchString,
		},
	}
}

// checkApplications sends a path through each policy to every application.
func checkApplications(t *testing.T, target string) {
	t.Helper()
	for i, small := range smallPolicies() {
		r, err := asked(t, "GET", target)
		if err != nil {
			return // refused
		}
		d := compile(t, rules(small.rules...)).Decide(r)
		if !d.Allowed {
			continue
		}
		for _, seen := range sights(target[d.Slashes:]) {
			plain := letters.ReplaceAllStringFunc(seen, func(e string) string { return unescape(e, false) })
			plain = nothing.ReplaceAllString(strings.NewReplacer("%2F", "/", "%2f", "/").Replace(plain), "/")
			if !small.allows(plain) {
				t.Errorf("policy %d lets %q pass as %q, and an application reads %q, %q", i, target, target[d.Slashes:], seen, plain)
				return
			}
		}
	}
}

// TestNoApplicationSeesWhatIsDenied goes through paths of what matters.
func TestNoApplicationSeesWhatIsDenied(t *testing.T) {
	t.Parallel()
	tokens := []string{"a", "b", "/", "/", "%2F", "%2f", "..", ".", "%2e", "%2E%2E", ";", "%3B", "/a", "/b", "/..", "/../", "//", "%61", "%62", "B"}
	random := rand.New(rand.NewPCG(1, 2))
	for range 2000 {
		target := "/"
		for range 1 + random.IntN(8) {
			target += tokens[random.IntN(len(tokens))]
		}
		checkApplications(t, target)
	}
}

// FuzzApplications: no request reaches an application under a reading that policy
// denies.
func FuzzApplications(f *testing.F) {
	for _, s := range []string{"/a/%2e%2e/b", "/a%2F..%2Fb", "//a/b", "/a//../b", "/a/;x/../b", "/a/b/.", "/%2Fa/b", "/a/%3b/..//b", "/a/b%2f../", "/%252e"} {
		f.Add(s)
	}
	f.Fuzz(func(t *testing.T, target string) {
		if len(target) > 64 || !strings.HasPrefix(target, "/") {
			return // all that matters fits
		}
		checkApplications(t, target)
	})
}
