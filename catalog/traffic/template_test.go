package traffic_test

import (
	"fmt"
	"net/url"
	"path"
	"strings"
	"testing"

	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/intentions"
)

func rewriter(tb testing.TB, expression, template string) func(string) string {
	tb.Helper()
	a := compile(tb, specs(tb, "", fmt.Sprintf(`{ match = { path_regex = %q }, rewrite = { path = %q } }`, expression, template))).Actions[0]
	return func(raw string) string {
		first, readings, _ := intentions.ReadAnyPath(raw)
		return string(a.AppendPath(nil, a.Rewrite, raw, readings.Primary(first)))
	}
}

func TestCaptureGroups(t *testing.T) {
	t.Parallel()
	for _, row := range [][4]string{ // the expression, the template, the path, and the result or "" for a rejection
		{"/api/([a-z]+)/(.*)", "/$2/$1x/$10", "/api/a/b", "/b/ax/a0"},
		{"/api(/|$)(.*)", "/$2", "/api", "/"},
		{"/api(/.*)?", "/$1", "/api/a", "/a"},
		{"/api(/.*)?", "/v1$1", "/api", "/v1"},
		{"/(.*)", "/$1/$metadata/%241", "/a", "/a/$metadata/%241"},
		{"/api/(.*)", "/v1/$1", "/api/a%2fb//c%3F%7e", "/v1/a%2fb//c%3F%7e"},
		{"/api/(.*)", "/v1/$1", "/api/a%252Fb", "/v1/a%252Fb"},
		{"/api/([a-z]+)", "/v1/$1", "/%61pi/%62", "/v1/b"},
		{`/(\pL{1,200})`, "/v1/$1", "/a", "/v1/a"},
		{"/img-(.*)", "/public/$1", "/img-../secret", ""},
		{"/img-(.*)", "/public/$1", "/img-%2e%2E%2Fsecret", ""},
		{"/img-(.*)", "/public/$1", "/img-..;/secret", ""},
		{"/u-(.*)", "/users/$1/name", "/u-.", ""},
		{"/a(.*)-(.*)", "/public/$1$2", "/a.-./secret", ""},
		{"/a(.*)-(.*)", "/public/$1$2", "/a.%25-2e/secret", ""},
		{"/(.).*-(.*)", "/public/$1$2", "/%20-41", ""},
		{"/a(.*)", "/$1", "/a%2Fhost/secret", ""},
	} {
		if got := rewriter(t, row[0], row[1])(row[2]); got != row[3] {
			t.Errorf("%s to %s: %s became %q, want %q", row[0], row[1], row[2], got, row[3])
		}
	}
}

func TestMissingCaptureGroup(t *testing.T) {
	t.Parallel()
	err := traffic.Route{}.ValidateJSON([]byte(`{"rules": [{"match": {"path_regex": "/(a)"}, "redirect": {"path": "/$2"}}]}`))
	if err == nil || !strings.Contains(err.Error(), "rules[0].redirect.path") {
		t.Errorf("a new rule: %v", err)
	}
	for template, usesGroups := range map[string]bool{"/$1": true, "/$2": false} { // a stored rule keeps its literal text
		stored := traffic.Route{Name: "api", Rules: []traffic.Rule{{Match: traffic.Match{PathRegex: "/(a)"}, Rewrite: &traffic.Rewrite{Path: template}}}}
		if got, err := stored.Rules[0].UsesGroups(), stored.Validate(); got != usesGroups || err != nil {
			t.Errorf("%s: UsesGroups() = %t, want %t; %v", template, got, usesGroups, err)
		}
	}
}

func FuzzCaptureGroups(f *testing.F) {
	rewrite := rewriter(f, "/a(.*)-(.*)", "/public/$2$1")
	for _, seed := range []string{"/ab-c", "/a.-.", "/a2e/x-.%25", "/a%2F-%2e"} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, raw string) {
		for seen, n := rewrite(raw), 0; seen != "" && n < 3; n++ {
			if !strings.HasPrefix(path.Clean(seen)+"/", "/public/") {
				t.Errorf("%q escapes as %q", raw, seen)
			}
			seen, _ = url.PathUnescape(seen)
		}
	})
}
