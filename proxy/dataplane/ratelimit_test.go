package dataplane_test

import (
	"net/http"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/tests/testutil/check"
)

func hourly(n int) traffic.Rate { return traffic.Rate{Count: n, Period: time.Hour} }

func TestRateLimits(t *testing.T) {
	eachPairing(t, func(t *testing.T, p pairing) { //nolint:thelper // it is the test
		m := p.mesh(t, `"settings": {"retry": {"on": ["429"]}}, "rules": [
			{"name": "search", "match": {"path": "/search"}, "rewrite": {"path": "/find"}, "rate_limit": {"per_source": "9/s"}}]`, says("ok"), says("ok"))
		limits := traffic.Callee{RateLimits: []traffic.ScopedLimit{
			{Rule: "search", RateLimit: traffic.RateLimit{PerHeader: traffic.HeaderRate{Name: "X-User", Rate: hourly(1)}}},
			{RateLimit: traffic.RateLimit{PerSource: hourly(4)}},
		}}
		m.callee(limits)
		m.do("GET /search", nil, "x-user", "ann").want(t, 200, "ok")
		got := m.do("GET /search", nil, "x-user", "ann", "mesh-rule", "other", "mesh-mirror", "1")
		got.want(t, 429, "rate-limited")
		wait, _ := strconv.Atoi(got.header.Get("Retry-After"))
		same(t, "Retry-After is about an hour", wait > 3000 && wait <= 3601, true)
		m.do("GET /search", nil, "x-user", "bob").want(t, 200, "ok")
		m.do("GET /", nil, "x-user", "ann", "mesh-rule", "search").want(t, 200, "ok")
		m.callee(limits) // a new plan refills nothing
		m.do("GET /", nil).want(t, 200, "ok")
		for range 20 {
			m.do("GET /", nil).want(t, 429, "rate-limited")
		}
		same(t, "refusals, without retries", m.b.metric("mesh_rate_limited_total", "limit", "per_source"), 20)
		same(t, "ejections", m.a.metric("mesh_endpoint_ejected"), 0)
		if p.client2 && p.app2 {
			got = m.grpc("/a.B/C")
			wait, _ = strconv.Atoi(got.header.Get("Grpc-Retry-Pushback-Ms"))
			same(t, "status", got.header.Get("Grpc-Status"), "8")
			same(t, "the pushback is about 15 minutes", wait > 600_000 && wait <= 900_001, true)
		}
		m.callee(traffic.Callee{})
		m.do("GET /search", nil, "x-user", "ann").want(t, 200, "ok")
	})
}

func TestRateLimitOfOtherSpellings(t *testing.T) {
	const limit = `"rate_limit": {"total": "9/s"}`
	eachPairing(t, func(t *testing.T, p pairing) { //nolint:thelper // it is the test
		m := p.mesh(t, `"rules": [{"match": {"path_prefix": "/api/Free/"}}, {"match": {"path_regex": ".*[.]css"}},
			{"name": "search", "match": {"path": "/search", "methods": ["GET"]}, `+limit+`},
			{"name": "verb", "match": {"path": "/a:b"}, `+limit+`},
			{"name": "item", "match": {"path_regex": "/item/[0-9]+"}, `+limit+`},
			{"name": "api", "match": {"path_prefix": "/api/"}, `+limit+`}]`,
			func(w http.ResponseWriter, r *http.Request) { says(r.RequestURI+" "+r.Header.Get("Mesh-Rule"))(w, r) })
		usual := map[string]string{"search": "/search", "verb": "/a:b", "item": "/item/1", "api": "/api/a"}
		var limits traffic.Callee
		for rule := range usual {
			once := traffic.RateLimit{PerHeader: traffic.HeaderRate{Name: "X-User", Rate: hourly(1)}}
			limits.RateLimits = append(limits.RateLimits, traffic.ScopedLimit{Rule: rule, RateLimit: once})
		}
		m.callee(limits)
		status := map[bool]int{false: 200, true: 429}
		for counted, requests := range map[string][]string{
			"search": {
				"GET /x/../search", "GET /x/%2e%2e/search", "GET /x%2F..%2Fsearch", "GET //search", "GET //host/search", "GET /./%73earch",
				"GET /search/x/..", "GET /search;a", "GET /search;.css", "GET /SEARCH", "GET /search/", "GET /x/../Search/;a", "GET /%2553earch",
			},
			"verb":       {"GET /a%3Ab"},
			"item":       {"GET /x/../item/2", "GET /ITEM/2", "GET /item/2/", "GET /item;a/2"},
			"api":        {"GET /api/Free/../a", "GET /API/a", "GET /api", "GET /api/a/../b", "GET /api/../x"},
			"api search": {"GET /api/../search"},
			"": {
				"GET /x/../y", "GET /a%2Fb", "GET /job/a%252Fb", "GET //x//y;z", "GET /Searches", "GET /search/x", "GET /apiary",
				"GET /api/Free/a%20b", "GET /api/Free/a/../b", "POST /x/../search",
			},
		} {
			for _, request := range requests { // each is its own user, with one token for each rule
				_, path, _ := strings.Cut(request, " ")
				same(t, "the application saw", m.do(request, nil, "x-user", request).body, path+" ")
				for rule, next := range usual {
					same(t, next+" after "+request, m.do("GET "+next, nil, "x-user", request).status, status[strings.Contains(counted, rule)])
				}
				same(t, request+" over the limits", m.do(request, nil, "x-user", request).status, status[counted != ""])
			}
		}
		m.do("GET /search", nil, "x-user", "ann").want(t, 200, "/search")
		m.do("GET /api/../search", nil, "x-user", "ann").want(t, 429, "rate-limited")
	})
}

// limitByRoute gives the destination the limits of a route, whatever route the caller has.
func (m *routed) limitByRoute(rules string) {
	callee, _ := traffic.Specs{Route: traffic.Route{Rules: trafficPlan(m.t, rules).Rules}}.Callee("main")
	m.callee(callee)
}

func TestDestinationMatchesRuleLimits(t *testing.T) {
	const (
		search  = `{"name": "search", "match": {"path": "/search"}, "rate_limit": {"per_source": "2/h"}}`
		plain   = `"rules": [` + search + `]`
		rewrite = `"rules": [{"match": {"path": "/free"}, "rewrite": {"path": "/search"}}, ` + search + `]`
	)

	eachPairing(t, func(t *testing.T, p pairing) { //nolint:thelper // it is the test
		m := p.mesh(t, plain, says("ok"))
		m.limitByRoute(plain)
		m.do("GET /search", nil).want(t, 200, "ok") // both proxies match it, and it counts once

		m.route("")
		m.do("GET /search", nil).want(t, 200, "ok")
		m.do("GET /search", nil).want(t, 429, "rate-limited")
		m.do("GET /x/../SEARCH", nil).want(t, 429, "rate-limited")
		m.do("GET /other", nil).want(t, 200, "ok")

		m.route(rewrite)
		m.limitByRoute(rewrite)
		m.do("GET /free", nil).want(t, 200, "ok")
		m.do("GET /search", nil).want(t, 429, "rate-limited")

		m.route(`"unrouted": true`)
		m.do("GET /search", nil).want(t, 429, "rate-limited")
	})
}

func TestMirroredRequestsHaveTheirOwnLimit(t *testing.T) {
	m := pairing{}.mesh(t, `"rules": [{"mirror": {"subset": "b"}}]`, says("ok"), says("ok"))
	m.callee(traffic.Callee{RateLimits: []traffic.ScopedLimit{{RateLimit: traffic.RateLimit{PerSource: hourly(2)}}}})

	for _, want := range []int{200, 200, 429, 429, 429} {
		same(t, "status", m.do("GET /", nil).status, want)
	}

	check.Eventually(t, "all copies have arrived", func() bool { return m.b.metric("mesh_mirror_received_total") == 5 })
	same(t, "admitted copies", m.b.metric("mesh_mirror_received_total", "class", "2xx"), 2)
}

func TestRateLimitOfConnections(t *testing.T) {
	m := newMesh(t, options{protocol: catalog.ProtocolTCP, apps: []string{serveTCP(t, echo)}, intention: allow()})
	m.callee(traffic.Callee{RateLimits: []traffic.ScopedLimit{{RateLimit: traffic.RateLimit{Total: hourly(1)}}}})
	first := dial(t, m.upstream)
	same(t, "the first", exchange(t, first, "a"), "a")
	wantRefused(t, m.upstream)
	same(t, "it goes on", exchange(t, first, "b"), "b")
	same(t, "refusals", m.b.metric("mesh_rate_limited_total", "limit", "total"), 1)
}

func TestAllocationsWithRateLimits(t *testing.T) {
	m := newMesh(t, options{protocol: catalog.ProtocolHTTP, apps: []string{benchApp(t)}, intention: allow()})
	m.route(`"rules": [{"name": "search", "match": {"path": "/Search"}, "rate_limit": {"total": "9/s"}}, {"name": "all", "rate_limit": {"total": "9/s"}}]`)
	r := traffic.Rate{Count: 1e8, Period: time.Second}
	every := traffic.RateLimit{Total: r, PerSource: r, PerHeader: traffic.HeaderRate{Name: "x-request-id", Rate: r}}
	m.callee(traffic.Callee{
		RateLimits: []traffic.ScopedLimit{{Rule: "all", RateLimit: every}, {RateLimit: every}},
		Rules:      m.a.plan.Clusters[0].Traffic.Rules,
	})
	c := newBenchClient(t, m.upstream)
	const requests = 100
	per := check.Allocations(requests, func() {
		for range requests {
			c.do()
		}
	})
	if t.Logf("%.3f allocations per request", per); per > mallocsPerRequest {
		t.Errorf("at most %.1f are accepted", mallocsPerRequest)
	}
}
