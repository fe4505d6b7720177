package dataplane_test

import (
	"strconv"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/tests/check"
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
	m.route(`"rules": [{"name": "all", "rate_limit": {"total": "9/s"}}]`)
	r := traffic.Rate{Count: 1e8, Period: time.Second}
	every := traffic.RateLimit{Total: r, PerSource: r, PerHeader: traffic.HeaderRate{Name: "x-request-id", Rate: r}}
	m.callee(traffic.Callee{RateLimits: []traffic.ScopedLimit{{Rule: "all", RateLimit: every}, {RateLimit: every}}})
	c := newBenchClient(t, m.upstream)
	const requests = 100
	per := check.Allocations(mallocsPerRequest, requests, func() {
		for range requests {
			c.do()
		}
	})
	if t.Logf("%.3f allocations per request", per); per > mallocsPerRequest {
		t.Errorf("at most %.1f are accepted", mallocsPerRequest)
	}
}
