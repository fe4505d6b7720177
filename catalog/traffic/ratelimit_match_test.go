package traffic_test

import (
	"cmp"
	"encoding/json"
	"strings"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/intentions"
)

func TestLimitMatcher(t *testing.T) {
	const (
		limit    = `"rate_limit": {"total": "1/m"}`
		search   = `{"name": "search", "match": {"path_prefix": "/search"}, ` + limit + `}`
		rest     = `{"name": "rest", ` + limit + `}`
		stripV1  = `{"match": {"path_prefix": "/v1/"}, "rewrite": {"path_prefix": "/"}},`
		renamed  = `{"name": "old", "match": {"path": "/old"}, "rewrite": {"path": "/new"}, ` + limit + `},`
		fromWeb  = `{"match": {"sources": ["web"]}},`
		goldTier = `{"match": {"headers": [{"name": "x-tier", "exact": "gold"}]}`
	)

	for name, c := range map[string]struct {
		rules, path, claim, want string
		unrouted, peer           bool
	}{
		"match":                  {rules: search, want: "search"},
		"no match":               {rules: search, path: "/other"},
		"another spelling":       {rules: search, path: "/x/../Search", want: "search"},
		"opaque path":            {rules: search, path: "/search/%E9", want: "search"},
		"false claim":            {rules: search + "," + rest, claim: "rest", want: "search"},
		"exempt caller":          {rules: fromWeb + search},
		"another exempt caller":  {rules: `{"match": {"sources": ["ops"]}},` + search, path: "/x/../search", want: "search"},
		"peer mesh":              {rules: `{"match": {"sources": ["*"]}},` + stripV1 + search, peer: true, want: "search"},
		"another port":           {rules: `{"ports": ["admin"]},` + search, want: "search"},
		"from another port":      {rules: `{"ports": ["admin"], "to": [{"port": "main"}]},` + search},
		"bypassed redirect":      {rules: `{"redirect": {"path": "/"}},` + search, want: "search"},
		"bypassed other service": {rules: `{"to": [{"service": "other"}]},` + search, want: "search"},
		"rewritten":              {rules: stripV1 + search},
		"not rewritten":          {rules: stripV1 + search, unrouted: true, want: "search"},
		"shadowed rewrite":       {rules: `{"name": "v1", "match": {"path": "/v1/search"}, ` + limit + `},` + stripV1 + search, want: "search"},
		"limited rewrite":        {rules: renamed + rest, path: "/new", claim: "old"},
		"unclaimed rewrite":      {rules: renamed + rest, path: "/new", want: "rest"},
		"impossible rewrite":     {rules: renamed + rest, claim: "old", want: "rest"},
		"missing header":         {rules: goldTier + "}," + search, want: "search"},
		"removed header":         {rules: goldTier + `, "request_headers": {"remove": ["X-Tier"]}},` + search},
		"unrelated header":       {rules: search + `, {"request_headers": {"set": {"x-a": "1"}}}`, path: "/SEARCH", want: "search"},
	} {
		t.Run(name, func(t *testing.T) {
			specs := traffic.Specs{Route: traffic.Route{Name: "api"}}
			if err := json.Unmarshal([]byte("["+c.rules+"]"), &specs.Route.Rules); err != nil {
				t.Fatal(err)
			}

			callee, _ := specs.Callee("main")
			matcher, err := traffic.CompileLimits(specs.Route.Ref(), "main", callee.Rules)
			if err != nil {
				t.Fatal(err)
			}

			path, readings, err := intentions.ReadAnyPath(cmp.Or(c.path, "/search"))
			if err != nil {
				t.Fatal(err)
			}

			req := traffic.InboundRequest{Readings: readings, Rule: c.claim, Unrouted: c.unrouted}
			req.Method, req.Path = "GET", readings.Primary(path)
			if !c.peer {
				req.Source = catalog.Name{Namespace: "default", Name: "web"}
			}

			got := strings.Join(matcher.AppendRules(nil, &req), " ")
			if got != c.want {
				t.Errorf("the request counts against %q, want %q", got, c.want)
			}
		})
	}
}
