package traffic_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
)

func TestInvalidPolicies(t *testing.T) {
	t.Parallel()
	for body, want := range map[string]string{
		`default_subset = "v1"`:                    `default_subset: api has no subset "v1"`,
		`subsets = { V1 = {} }`:                    "subsets.V1: invalid name",
		`subsets = { v1 = { a = "\n" } }`:          "subsets.v1.a: control characters",
		`failover = [{}]`:                          "failover[0]: is empty",
		`timeouts = { request = "-1s" }`:           "timeouts.request: -1s is out of range: must be between 1ms",
		`retry = { attempts = 11 }`:                "retry.attempts: 11 is out of range: must be between 1",
		`retry = { attempts = 0 }`:                 "retry.attempts: must be at least 1",
		`retry = { on = ["gateway-error"] }`:       `did you mean "gateway_error"`,
		`retry = { on = ["timeout"] }`:             "requires timeouts.per_try",
		`retry = { methods = ["post"] }`:           `use "POST"`,
		`retry = { backoff = "2s..1s" }`:           "retry.backoff: invalid range \"2s..1s\"",
		`limits = { requests = -1 }`:               "limits.requests: -1",
		`ejection = { max_percent = 101 }`:         "between 1 and 100",
		`ejection = { max_percent = 0 }`:           "ejection.max_percent: must be at least 1",
		`balance = "maglev"`:                       "requires a hash key",
		`hash_on = { path = true, query = "a" }`:   "mutually exclusive",
		`hash_on = { query = "?a=" }`:              "use only the name",
		`hash_on = { path = true, ttl = "1h" }`:    "only to cookies",
		`hash_on = { cookie = "a", ttl = "1ms" }`:  "too short",
		`hash_on = { source = true }`:              "has no effect",
		`deadline = "folow"`:                       `did you mean "follow"`,
		`ports = [{ name = "a" }, { name = "a" }]`: "ports[1].name",
	} {
		if _, err := parse[traffic.ServicePolicy](body); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%s: got %v, want %s", body, err, want)
		}
	}
}

func TestInvalidRules(t *testing.T) {
	t.Parallel()
	for rule, want := range map[string]string{
		`to = [{ weight = 0 }]`:                                  "every weight is 0",
		`to = [{ weight = -1 }]`:                                 "to[0].weight: -1",
		`to = [{ weight = 1 }, { subset = "a" }]`:                "to[1].weight: missing",
		`to = [{ weight = 1 }, { service = "api", weight = 1 }]`: "listed twice",
		`match = { path_regex = "(" }`:                           "match.path_regex",
		`match = { hosts = ["a:80"] }`:                           "without a port",
		`match = { sources = ["web*"] }`:                         "match.sources[0]",
		`match = { query = [{ name = "a" }] }`:                   "exactly one of",
		`sticky = { header = "a", source = true }`:               "mutually exclusive",
		`rewrite = { path_prefix = "/" }`:                        "requires match.path_prefix",
		`rewrite = { path = "/a b" }`:                            "invalid path",
		`rewrite = { host = "a\nb" }`:                            "invalid host",
		`redirect = { status = 301 }`:                            "has no effect: set host",
		`redirect = { path = "/" }, to = [{}]`:                   "does not forward the request",
		`request_headers = { set = { Mesh_Route = "a" } }`:       "managed by the proxies",
		`response_headers = { remove = ["content-length"] }`:     "managed by the proxies",
		`request_headers = { add = { a = "b\r\nc" } }`:           "must be a single line",
		`mirror = { subset = "a", percent = 101 }`:               "between 0 and 100",
		`fault = { status = 503 }`:                               "must have a time limit",
		`fault = { status = 503, for = "25h" }`:                  "must have a time limit",
		`fault = { percent = 1, for = "1h" }`:                    "specify a delay",
		`timeouts = { connect = "1s" }`:                          "set it in the service_policy",
		strings.Repeat("}, {", 128):                              "at most 128",
	} {
		if _, err := parse[traffic.Route]("rules = [{" + rule + "}]"); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%s: got %v, want %s", rule, err, want)
		}
	}
}

func TestReview(t *testing.T) {
	t.Parallel()
	service, err := parse[catalog.Service](`ports = [{ name = "http", protocol = "http", default = true }, { name = "raw", protocol = "tcp" }]`)
	if err != nil {
		t.Fatal(err)
	}
	const onlyHTTP = `ports = [{ name = "http", subsets = { v4 = {} } }]`
	for _, row := range []struct{ policy, rules, errors, warnings string }{
		{"", `{ to = [{ service = "gone" }] }`, "rules[0].to[0].service", ""},
		{"", `{ mirror = { subset = "v4" } }`, "rules[0].mirror.subset", ""},
		{onlyHTTP, `{ to = [{ subset = "v4" }] }`, "rules[0].to[0].subset", ""},
		{onlyHTTP, `{ match = { path = "/" }, to = [{ subset = "v4" }] }`, "", ""},
		{"", `{ ports = ["htp"] }`, "rules[0].ports[0]", ""},
		{"", `{ ports = ["raw"], sticky = { cookie = "a" } }`, "rules[0]", ""},
		{"", `{ ports = ["raw"], sticky = { source = true }, to = [{ subset = "v1" }] }`, "", ""},
		{"", `{ ports = ["http"], to = [{ port = "raw" }] }`, "rules[0].to[0]", ""},
		{"", `{ retry = { on = ["timeout"] } }`, "rules[0].retry.on", ""},
		{`timeouts = { per_try = "1s", request = "2s" }`, `{ retry = { on = ["timeout"] } }`, "", "rules[0].timeouts"},
		{`retry = { attempts = 2 }`, `{}`, "", "retry.attempts"},
		{`failover = [{ subset = "v4" }]`, `{}`, "failover[0].subset", ""},
		{"", `{ to = [{ subset = "v1", weight = 95 }, { subset = "v2", weight = 10 }] }`, "", "rules[0].to"},
		{"", `{ match = { path_prefix = "/a" } }, { match = { path = "/a/b", methods = ["GET"] } }`, "rules[1]", ""},
		{"", `{ match = { path_prefix = "/a/b" } }, { match = { path_prefix = "/a" } }, {}`, "", ""},
		{"", `{ match = { sources = ["shop/*"] } }, { match = { sources = ["shop/a"] } }, { match = { sources = ["*"] } }`, "rules[1]", ""},
	} {
		s := specs(t, row.policy, row.rules)
		s.Service = service
		lookup := func(n catalog.Name) traffic.Specs { return map[catalog.Name]traffic.Specs{name("api"): s}[n] }
		policy, route := s.Policy.Review(lookup), s.Route.Review(lookup)
		route.Errors = append(route.Errors, catalog.FieldErrors(traffic.CheckReachable(s.Route.Rules))...)
		if err := traffic.CheckReachable(traffic.Reachable(s.Route.Rules)); err != nil {
			t.Errorf("%+v: Reachable kept a rule: %v", row, err)
		}
		if fields(policy.Errors)+fields(route.Errors) != row.errors || fields(policy.Warnings)+fields(route.Warnings) != row.warnings {
			t.Errorf("%+v: got %v and %v", row, policy, route)
		}
	}
}

func fields(all []*catalog.FieldError) string {
	var names []string
	for _, f := range all {
		names = append(names, f.Field)
	}
	return strings.Join(names, " ")
}
