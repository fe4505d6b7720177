package traffic_test

import (
	"encoding/base64"
	"encoding/json"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/intentions"
)

func name(service string) catalog.Name { return catalog.Name{Namespace: "default", Name: service} }

// parse reads and validates the body of a block about api.
func parse[T any](body string) (v T, err error) {
	err = manifest.DecodeConfig("x.hcl", []byte("name = \"api\"\n"+body), &v)
	return v, err
}

func specs(tb testing.TB, policy, rules string) (s traffic.Specs) {
	tb.Helper()
	var err error
	if s.Policy, err = parse[traffic.ServicePolicy]("subsets = { v1 = {}, v2 = {}, v3 = {} }\n" + policy); err != nil {
		tb.Fatal(err)
	}
	if s.Route, err = parse[traffic.Route]("override_from = [\"web\"]\nrules = [" + rules + "]"); err != nil {
		tb.Fatal(err)
	}
	return s
}

func compile(tb testing.TB, s traffic.Specs, changes ...func(*traffic.Plan)) *traffic.Router {
	tb.Helper()
	plan := traffic.NewPlan(name("web"), name("api"), "http", func(catalog.Name) traffic.Specs { return s })
	for _, change := range changes {
		change(&plan)
	}
	r, err := traffic.Compile(name("api"), "http", plan)
	if err != nil {
		tb.Fatal(err)
	}
	return r
}

type headers map[string][]byte

func (h headers) HeaderValue(name string, i int) ([]byte, bool) {
	return h[name], i == 0 && h[name] != nil
}

// empty has a bit for each target without instances.
type empty uint8

func (e empty) Usable(target int) bool { return e>>target&1 == 0 }

func TestNoStickyUserGoesBack(t *testing.T) {
	t.Parallel()
	const users = 10_000
	for _, third := range []int{0, 20} {
		onCanary := map[int]bool{}
		for step, percent := range []int{5, 10, 25} {
			to := []string{
				fmt.Sprintf(`{ subset = "v1", weight = %d }`, 100-third-percent), fmt.Sprintf(`{ subset = "v2", weight = %d }`, percent),
				fmt.Sprintf(`{ subset = "v3", weight = %d }`, third),
			}
			// Their order changes too.
			r := compile(t, specs(t, "", `{ sticky = { header = "x-user" }, to = [`+strings.Join(slices.Concat(to[step:], to[:step]), ",")+`] }`))
			for user := range users {
				c, _ := r.Decide(&traffic.Request{Method: "GET", Headers: headers{"x-user": fmt.Appendf(nil, "user-%d", user)}, Random: rand.Uint64()}, empty(0))
				if r.Targets[c.Target].Subset == "v2" {
					onCanary[user] = true
				} else if onCanary[user] {
					t.Fatalf("user %d went back at %d%%", user, percent)
				}
			}
			t.Logf("canary %d%%, a third version %d%%: %d of %d users", percent, third, len(onCanary), users)
			if math.Abs(float64(len(onCanary))/100-float64(percent)) > 1 {
				t.Error("that is not its share")
			}
		}
	}
}

func TestShares(t *testing.T) {
	t.Parallel()
	r := compile(t, specs(t, "", `{ to = [{ subset = "v1", weight = 4 }, { subset = "v2", weight = 3 }, { subset = "v3", weight = 1 }] }`))
	for health, want := range map[empty][3]float64{0: {50, 37.5, 12.5}, 1: {0, 75, 25}, 2: {80, 0, 20}, 3: {0, 0, 100}} {
		random, got := rand.New(rand.NewPCG(1, 2)), [3]float64{}
		for range 100_000 {
			c, _ := r.Decide(&traffic.Request{Random: random.Uint64()}, health)
			got[c.Target] += 0.001
		}
		if !slices.EqualFunc(got[:], want[:], func(a, b float64) bool { return math.Abs(a-b) <= b/50 }) {
			t.Errorf("without %03b: %v, want %v", health, got, want)
		}
	}
}

func TestCallersOnlyTighten(t *testing.T) {
	t.Parallel()
	s := specs(t, "timeouts = { request = \"5s\", per_try = \"1s\" }\nretry = { on = [\"gateway_error\", \"429\", \"aborted\"] }", "{}")
	second := catalog.Duration(time.Second)
	for attempts, want := range map[int]int{0: 3, 2: 2, 9: 3} {
		c := compile(t, s, func(p *traffic.Plan) {
			p.Timeouts, p.Retry.Attempts = catalog.Timeouts{Request: 2 * second, PerTry: 9 * second, MaxStream: 7 * second}, attempts
		}).Choices[0]
		if c.Retries.Attempts != want || c.Timeouts != (catalog.Timeouts{Request: 2 * second, PerTry: second, MaxStream: 7 * second, Connect: second}) {
			t.Errorf("with %d attempts: %+v", attempts, c)
		}
		for n := range 1000 {
			if c.Retries.OnStatus(n) != slices.Contains([]int{429, 502, 503, 504}, n) || c.Retries.OnGRPC(n) != (n == 10) {
				t.Errorf("status %d is taken wrongly", n)
			}
		}
	}
}

func TestAppendPath(t *testing.T) {
	t.Parallel()
	for _, row := range [][4]string{
		{"/v2/", "/", "/v2/x", "/x"},
		{"/v2", "/", "/v2/x", "/x"},
		{"/v2", "/", "/v2", "/"},
		{"/v2/", "/new", "/v2/x", "/new/x"},
		{"/", "/new/", "/x", "/new/x"},
		{"/v2/", "/new/", "/v2/a%2Fb", "/new/a%2Fb"},
		{"/v2/", "/new/", "/%762/x", "/new/x"},
		{"/v2/", "/new/", "/v2/a/%2e./../x", "/new/x"},
		{"/v2/", "/", "/v2//example.test", "/example.test"},
		{"/v2", "/new/", "/v2../x", "/new/x"},
		{"/v2", "/new/", "/v2..", "/new/"},
		{"/v2/", "/new/", "/v2/lib%2Fa%2Erb", "/new/lib%2Fa%2Erb"},
		{"/v2/", "/new/", "/v2/a...b//c", "/new/a...b//c"},
		{"/v2/", "/new/", "/%762/a%2Fb", "/new/a%2Fb"},
		{"/v2/", "/new/", "//v2/a%2Fb", "/new/a%2Fb"},
		{"/v2/", "/new/", "/v2/a%2f%2E%2e%2fx", "/new/x"},
	} {
		a := compile(t, specs(t, "", fmt.Sprintf(`{ match = { path_prefix = %q }, rewrite = { path_prefix = %q } }`, row[0], row[1]))).Actions[0]
		normal, _, err := intentions.ReadPath(row[2])
		if got := string(a.AppendPath(nil, a.Rewrite, row[2], normal)); got != row[3] || err != nil {
			t.Errorf("%q: got %q, %v", row, got, err)
		}
	}
}

func TestFaultEnds(t *testing.T) {
	t.Parallel()
	start, s := time.Unix(1e9, 0), traffic.Specs{}
	for minute, step := range []struct {
		rules string
		end   int
	}{
		{`{ fault = { status = 503, for = "10m" } }`, 10},
		{`{ match = { path = "/" } }, { fault = { status = 503, for = "10m" }, to = [{ subset = "v1" }] }`, 10},
		{`{ fault = { status = 500, for = "10m" } }`, 12},
	} {
		route := specs(t, "", step.rules).Route
		s = traffic.Specs{Route: route, Status: s.StatusAfter(route, start.Add(time.Duration(minute)*time.Minute))}
		a, end := compile(t, s).Actions[len(route.Rules)-1], start.Add(time.Duration(step.end)*time.Minute)
		if !a.Injects(end.Add(-1), 0) || a.Injects(end, 0) {
			t.Errorf("%s ends at %v, want %v", step.rules, a.FaultEnd, end)
		}
	}
}

func fiveRules(tb testing.TB, sticky string) (*traffic.Router, *traffic.Request) {
	tb.Helper()
	r := compile(tb, specs(tb, "", `{ match = { path_regex = "/jobs/[0-9]+" } }, { match = { hosts = ["*.test"] } },
		{ match = { headers = [{ name = "x-user", exact = "root" }] } }, { match = { query = [{ name = "debug", present = true }] } },
		{ sticky = { `+sticky+` }, to = [{ subset = "v1", weight = 95 }, { subset = "v2", weight = 5 }] }`))
	return r, &traffic.Request{Method: "GET", Host: "api", Path: "/x", Query: "a=b%20c", Override: "pay=v1", Headers: headers{
		"x-user": []byte("u"), "cookie": []byte("a=b; id=u"), "authorization": bearer(`{"sub":"u"}`),
	}}
}

func bearer(claims string) []byte {
	return []byte("Bearer e30." + base64.RawURLEncoding.EncodeToString([]byte(claims)) + ".x")
}

func TestDecideDoesNotAllocate(t *testing.T) {
	for _, sticky := range []string{"", `header = "x-user"`, `cookie = "id"`, `jwt_claim = "sub"`, "source = true"} {
		r, req := fiveRules(t, sticky)
		if n := testing.AllocsPerRun(100, func() { r.Decide(req, empty(2)) }); n > 0 {
			t.Errorf("sticky %s: %v allocations", sticky, n)
		}
	}
}

func BenchmarkDecide(b *testing.B) {
	r, req := fiveRules(b, `cookie = "id"`)
	for b.Loop() {
		r.Decide(req, empty(0))
	}
}

// FuzzDecide: a valid route compiles, and every request has a way.
func FuzzDecide(f *testing.F) {
	f.Add(`{"sticky":{"jwt_claim":"sub"},"to":[{"weight":1},{"service":"b","weight":2}]}`, `{"a":["\"",{}],"sub":1}`)
	f.Add(`{"match":{"query":[{"name":"a","regex":"b+"}]},"mirror":{"port":"x"},"balance":"maglev","hash_on":{"cookie":"a"}}`, "a=%zz&a=b")
	f.Fuzz(func(t *testing.T, rule, text string) {
		route := traffic.Route{Name: "api", Rules: make([]traffic.Rule, 1), OverrideFrom: traffic.Sources{"*"}}
		if json.Unmarshal([]byte(rule), &route.Rules[0]) != nil || route.Validate() != nil {
			return
		}
		r := compile(t, traffic.Specs{Route: route})
		req := traffic.Request{Method: "GET", Host: text, Path: text, Query: text, Override: text, Headers: headers{"cookie": []byte(text), "authorization": bearer(text)}}
		c, _ := r.Decide(&req, empty(1))
		r.Hash(c, &req)
		if all, _ := r.Outcomes(&req, empty(1)); !slices.Contains(all, c) {
			t.Errorf("%+v is not among the outcomes", c)
		}
	})
}

func TestUnknownOverrideGoesNowhere(t *testing.T) {
	t.Parallel()

	r := compile(t, specs(t, "", ""))

	for header, want := range map[string]string{"api=v2": "v2", "api=v22": traffic.UndefinedSubset, "pay=v22": ""} {
		choice, _ := r.Decide(&traffic.Request{Method: "GET", Path: "/", Override: header}, empty(0))
		if got := r.Targets[choice.Target].Subset; got != want {
			t.Errorf("%s: goes to subset %q, want %q", header, got, want)
		}
	}
}
