package intentions_test

import (
	"errors"
	"strings"
	"testing"

	"github.com/meshd/meshd/intentions"
)

// asked is a request for a path as it is forwarded.
func asked(tb testing.TB, method, path string) (intentions.Request, error) {
	tb.Helper()
	first, readings, err := intentions.ReadPath(path)
	r := httpRequest(method, first, nil)
	r.HTTP.Readings = readings
	return r, err
}

func TestReadings(t *testing.T) {
	t.Parallel()
	a, d := intentions.Allow, intentions.Deny
	under := func(prefix string) []intentions.Rule { return []intentions.Rule{{Action: a, PathPrefix: prefix}} }
	all := func(denied intentions.Rule) []intentions.Rule {
		denied.Action = d
		return []intentions.Rule{denied, {Action: a}}
	}
	for _, tc := range []struct {
		rules []intentions.Rule
		path  string
		read  string // what is denied; empty if it is allowed
	}{
		// What real clients send.
		{under("/@scope/"), "/@scope%2fname", ""},
		{under("/api/v4/projects/"), "/api/v4/projects/a%2Fb/repository/files/x%2Fy.txt", ""},
		{under("/api/queues/"), "/api/queues/%2F/jobs", ""},
		{under("/bucket/"), "/bucket/a//b/../c", ""},
		{under("/v1/"), "//v1/jobs", ""},
		{[]intentions.Rule{{Action: a, Path: "/v1/jobs"}}, "/v1//jobs", ""},
		{[]intentions.Rule{{Action: a, Path: "/v1/jobs"}}, "/v1/./jobs", ""},
		{[]intentions.Rule{{Action: a, PathRegex: "/v1/[a-z]+"}}, "/v1//jobs", ""},

		// Every reading must be allowed.
		{under("/ok/"), "/ok/../admin", "/admin"},
		{under("/ok/"), "/ok/%2e%2e/admin", "/admin"},
		{under("/ok/"), "/ok/..%2Fadmin", "/admin"},
		{under("/ok/"), "/ok/x%2F..%2F..%2Fadmin", "/admin"},
		{under("/ok/"), "/admin/../ok/x", "/admin/../ok/x"},
		{under("/ok/"), "/ok/a%2Fb/../../x", "/x"}, // resolved before it is decoded
		{under("/ok/"), "/ok//../x", "/x"},         // merged before it is resolved
		{under("/ok/"), "/ok/;a/../x", "/x"},       // without parameters the segment is empty
		{under("/ok/"), "/ok/%3Ba/../x", "/x"},     //
		{under("/ok/"), "/ok/..", "/"},             //
		{all(intentions.Rule{Path: "/a"}), "/a/.", "/a/"},
		{all(intentions.Rule{Path: "/a"}), "/a/b/..", "/a/"},
		{all(intentions.Rule{PathPrefix: "/admin"}), "/x%2F..%2Fadmin", "/admin"},
		{all(intentions.Rule{PathPrefix: "/admin"}), "/%2Fadmin", "/admin"},
		{all(intentions.Rule{PathPrefix: "/a/b"}), "/a%2Fb", "/a/b"},
		{all(intentions.Rule{PathRegex: "/[^/]+"}), "/a%2Fb", "/a/b"}, // some leave it one segment

		// Behind "//" stands a host for those that parse a URL: that is not forwarded, but
		// where the same with one slash is allowed.
		{all(intentions.Rule{PathPrefix: "/admin"}), "//x/admin", ""},
		{all(intentions.Rule{PathPrefix: "/admin"}), "/%2Fx/admin", "/admin"},
		{under("/ok/"), "//ok/../admin", "/admin"},

		// An encoded slash is for rules with a prefix.
		{[]intentions.Rule{{Action: a, PathRegex: "/.*"}}, "/a%2Fb", "/a/b"},
		{[]intentions.Rule{{Action: a, Path: "/a/b"}}, "/a%2Fb", "/a/b"},
	} {
		r, err := asked(t, "GET", tc.path)
		if err != nil {
			t.Errorf("%s: %v", tc.path, err)
			continue
		}
		p := compile(t, rules(tc.rules...))
		got := p.Decide(r)
		if got.Allowed != (tc.read == "") || got.Read != tc.read {
			t.Errorf("%v, %s: %+v, want it read as %q", tc.rules, tc.path, got, tc.read)
		}
		if x := p.Explain(r); x.Decision != got || !strings.Contains(x.String(), tc.read) || !strings.Contains(got.Detail(), tc.read) {
			t.Errorf("%s: explained as %v, %q", tc.path, x, got.Detail())
		}
	}
}

// TestSlashesInFront: they are forwarded where all readings are allowed, and cut off
// where only the path with one is.
func TestSlashesInFront(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		i       intentions.Intention
		path    string
		slashes int
	}{
		{allow("web", "api"), "//key", 0},
		{rules(intentions.Rule{Action: intentions.Allow, Methods: []string{"GET"}}), "//key", 0},
		{rules(intentions.Rule{Action: intentions.Allow, PathPrefix: "/v1/"}), "//v1/jobs", 1},
		{rules(intentions.Rule{Action: intentions.Allow, PathPrefix: "/v1/"}), "////v1//jobs", 3},
		{rules(intentions.Rule{Action: intentions.Allow, PathPrefix: "/v1/"}), "/v1//jobs", 0},
	} {
		r, err := asked(t, "GET", tc.path)
		if err != nil {
			t.Fatal(err)
		}
		if d := compile(t, tc.i).Decide(r); !d.Allowed || d.Slashes != tc.slashes {
			t.Errorf("%s: %+v, want %d slashes less", tc.path, d, tc.slashes)
		}
	}
}

func TestReadPath(t *testing.T) {
	t.Parallel()
	for path, want := range map[string]string{
		"/": "/", "/a": "/a", "*": "*", "/%61%7e": "/a~", "/caf%c3%a9": "/caf%C3%A9", "/a\"b": "/a%22b", "/a%2Eb": "/a.b", "/100%25": "/100%25", "/%2520": "/%2520", "/%2525": "/%2525",
		"/a%252520b": "/a%252520b", "/a;x=1": "/a;x=1", "/...": "/...",
	} {
		if got, readings, err := intentions.ReadPath(path); err != nil || got != want || readings != nil {
			t.Errorf("%s: %q, %v, %v, want %q and no other reading", path, got, readings, err, want)
		}
	}
	for _, bad := range []string{
		"", "a", "**", "/a\\b", "/a%5Cb", "/%00", "/a b", "/%ff", "/..;x", "/a/.;", "/%2e%2e;x", "/..%3b",
		"/%252e%252e/x", "/%252F", "/%252f", "/%25252F", "/%255C", "/%2500", "/%25%32%66", "/%2541", "/%253Bx",
		"/a%2F..;x", "/a%2f.%3bx%2fb", strings.Repeat("/a%2F..//;b/%2E%2E/c%2F/..;", 3),
	} {
		if got, _, err := intentions.ReadPath(bad); !errors.Is(err, intentions.ErrTarget) {
			t.Errorf("%q: %q, %v, want ErrTarget", bad, got, err)
		}
	}
}

// AllocsPerRun counts what all goroutines do, so this one runs alone.
func TestOrdinaryPathsCostNothing(t *testing.T) {
	p := compile(t, rules(intentions.Rule{Action: intentions.Deny, PathPrefix: "/admin/"}, intentions.Rule{Action: intentions.Allow, PathPrefix: "/v1/"}))
	for _, path := range []string{"/v1/jobs/4711", "/v1/..a/...", "/v1/" + strings.Repeat("/segment", 200)[1:]} {
		r := httpRequest("GET", "", nil)
		if n := testing.AllocsPerRun(100, func() {
			var err error
			if r.HTTP.Path, r.HTTP.Readings, err = intentions.ReadPath(path); err != nil || !p.Decide(r).Allowed {
				panic(path)
			}
		}); n != 0 {
			t.Errorf("%.40q: %v allocations", path, n)
		}
	}
}
