package traffic_test

import (
	"reflect"
	"strings"
	"testing"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/intentions"
)

// eachField calls test for every field of T with its row, and fails for a field that has none.
func eachField[T any](t *testing.T, rows map[string]string, test func(key, value string)) {
	t.Helper()
	for field := range reflect.TypeFor[T]().Fields() {
		key, _, _ := strings.Cut(field.Tag.Get("json"), ",")
		if value, ok := rows[key]; ok {
			test(key, value)
		} else {
			t.Errorf("%s: add a row for this field", key)
		}
	}
}

// TestPathGuards finds out by experiment which conditions read the path, so a new one can't
// be overlooked. A condition that the guards don't know would let /a/../b slip past its rule.
func TestPathGuards(t *testing.T) {
	t.Parallel()
	const path = "/a/b.txt"
	// Each value must match the request below. A condition on the path must also miss one of the other paths.
	rows := map[string]string{
		"hosts": `["api"]`, "path": `"/a/b.txt"`, "path_prefix": `"/a/"`, "path_regex": `"/a/.*"`, "methods": `["GET"]`,
		"headers": `[{ name = "x", present = true }]`, "query": `[{ name = "x", present = true }]`, "sources": `["web"]`,
	}
	others := []string{"/", "/a", "/a/", "/a/c", "/A/B.TXT", "/c/b.txt", "/c/a/b.txt", "/a/b.txt/c", "/c"}
	eachField[traffic.Match](t, rows, func(key, value string) {
		s := specs(t, "", "{ match = { "+key+" = "+value+` }, fault = { status = 503, for = "1m" } }`)
		router := compile(t, s)
		matches := func(path string) bool {
			choice, _ := router.Decide(&traffic.Request{Method: "GET", Host: "api", Path: path, Query: "x=1", Headers: headers{"x": []byte("1")}}, empty(0))
			return choice.Action.Index == 0
		}
		if !matches(path) {
			t.Errorf("%s: the row does not match the request", key)
		}
		// A gateway confines every reading of a path to this rule.
		rule, _ := s.Route.Rules[0].Match.PathRule()
		confined, err := intentions.Facts{}.Compile("test", name("api"), []intentions.Intention{{Source: "web", Destination: "api", Rules: []intentions.Rule{rule}}})
		if err != nil {
			t.Fatal(err)
		}
		readsPath := false
		for _, other := range append(others, path) {
			readsPath = readsPath || !matches(other)
			allowed := confined.Decide(intentions.Request{
				Source: spiffe.Service("test", "default", "web"), Destination: name("api"), HTTP: &intentions.HTTPRequest{Method: "GET", Path: other},
			}).Allowed
			if allowed != matches(other) {
				t.Errorf("%s: the route and Match.PathRule disagree about %s; see pathRule in conditions.go", key, other)
			}
		}
		if _, ok := s.Route.Rules[0].Match.PathRule(); ok != readsPath || router.ReadsPaths() != readsPath {
			t.Errorf("%s: reads the path = %t, but PathRule reports %t and ReadsPaths %t", key, readsPath, ok, router.ReadsPaths())
		}
	})
}

// TestRewriteGuards is TestPathGuards for the fields of a rewrite and of a redirect.
func TestRewriteGuards(t *testing.T) {
	t.Parallel()
	eachField[traffic.Rewrite](t, map[string]string{"host": `"other"`, "path": `"/other"`, "path_prefix": `"/other/"`}, func(key, value string) {
		for _, action := range []string{"rewrite", "redirect"} {
			router := compile(t, specs(t, "", `{ match = { path_prefix = "/" }, `+action+" = { "+key+" = "+value+" } }"))
			a := router.Actions[0]
			rewrite := a.Rewrite
			if a.Redirect != nil {
				rewrite = &a.Redirect.Rewrite
			}
			if changes := string(a.AppendPath(nil, rewrite, "/a", "/a")) != "/a"; router.ReadsPaths() != changes {
				t.Errorf("%s.%s: changes the path = %t, but ReadsPaths reports %t", action, key, changes, !changes)
			}
		}
	})
}
