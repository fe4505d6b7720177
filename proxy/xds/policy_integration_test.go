//go:build integration

package xds_test

import (
	"bufio"
	"cmp"
	"crypto/tls"
	"encoding/json"
	"flag"
	"fmt"
	"math/rand/v2"
	"net/http"
	"net/textproto"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/envoy"
	"github.com/meshd/meshd/tests/testutil/check"
)

var (
	policyCount = flag.Int("policies", 30, "how many random policies TestEnvoyIsNeverMoreOpen tries")
	policySeed  = flag.Uint64("seed", 0, "repeat a run of TestEnvoyIsNeverMoreOpen; 0 picks a random seed")
)

// dice draw policies and requests from so few words that they often meet.
type dice struct{ *rand.Rand }

func pick[T any](d dice, from ...T) T { return from[d.IntN(len(from))] }

func (d dice) oneIn(n int) bool { return d.IntN(n) == 0 }

func (d dice) condition() intentions.HeaderMatch {
	h := pick(d,
		intentions.HeaderMatch{Name: "X-Team", Exact: "ops"}, intentions.HeaderMatch{Name: "x-team", Prefix: "op"},
		intentions.HeaderMatch{Name: "x_team", Suffix: "s"}, intentions.HeaderMatch{Name: "x-team", Regex: `\pL+`},
		intentions.HeaderMatch{Name: "x-team", Present: true}, intentions.HeaderMatch{Name: "user-agent", Prefix: "op"},
		intentions.HeaderMatch{Name: "host", Exact: "Admin.example."}, intentions.HeaderMatch{Name: "host", Exact: "api"},
		intentions.HeaderMatch{Name: "host", Suffix: ".example"}, intentions.HeaderMatch{Name: "host", Regex: pick(d, `admin\..*e`, `^admin\.example$`)},
		intentions.HeaderMatch{Name: "x-forwarded-proto", Present: true},
	)
	h.Invert = d.oneIn(3)
	return h
}

func (d dice) rule() intentions.Rule {
	r := pick(d,
		intentions.Rule{}, intentions.Rule{PathPrefix: "/"}, intentions.Rule{PathPrefix: "/pub/"}, intentions.Rule{PathPrefix: "/admin"}, intentions.Rule{Path: "/admin"},
		intentions.Rule{Path: "/Pub/"}, intentions.Rule{PathRegex: `^/[a-z]dmin$`},
		intentions.Rule{Path: "/a:b"}, intentions.Rule{PathPrefix: "/a%3Ab"}, intentions.Rule{PathRegex: `/(?P<n>pub|a:b)(/[^/]*)?`},
	)
	r.Action, r.Methods = pick(d, intentions.Allow, intentions.Allow, intentions.Deny), pick(d, nil, nil, []string{"GET"}, []string{"POST", "PUT"})
	for d.oneIn(3) {
		r.Headers = append(r.Headers, d.condition())
	}
	if d.oneIn(12) {
		r.JWT = &intentions.JWTMatch{Provider: "sso", Audiences: []string{"*"}}
	}
	return r
}

func (d dice) policy(now time.Time) (p proxy.Policy) {
	p.Facts.Labels = map[string][]string{"pci": {"web", "ops/*"}, "eu": {"web"}}
	p.Facts.ObserveUntil = pick(d, time.Time{}, time.Time{}, now.Add(-time.Hour), now.Add(time.Hour))
	for range d.IntN(6) {
		i := intentions.Intention{
			Source:      pick(d, "web", "default/*", "*", "ops/*", "label:pci", "label:eu", "spiffe://"+foreign+"/*"),
			Destination: pick(d, "api", "api", "default/*", "*"), Action: pick(d, "", "", "", "", intentions.Allow, intentions.Deny),
			Expires: pick(d, nil, nil, nil, new(now.Add(-time.Hour)), new(now.Add(time.Hour))),
		}
		for i.Action == "" && (len(i.Rules) == 0 || !d.oneIn(3)) {
			i.Rules = append(i.Rules, d.rule())
		}
		if i.Action == "" && d.oneIn(2) {
			i.Rules = append(i.Rules, intentions.Rule{Action: intentions.Allow})
		}
		if i.Action != intentions.Deny {
			i.Ports = pick(d, nil, nil, nil, nil, []string{"web"}, []string{"raw"})
			i.JWT = pick(d, nil, nil, nil, nil, nil, nil, nil, nil, &intentions.JWTMatch{Provider: "sso", Audiences: []string{"*"}})
		}
		if d.oneIn(8) {
			i.Mode = intentions.ModeObserve
			p.Observed = append(p.Observed, i)
		} else {
			p.Intentions = append(p.Intentions, i)
		}
	}
	return p
}

// request is a head, and the view that rules have of it.
type request struct {
	method, path, host string
	fields             [][2]string
	// plain says that nothing about it is in doubt.
	plain bool
}

func (d dice) request() request {
	r := request{
		path:   pick(d, "/", "/pub/x", "/pub/", "/admin", "/admin/.x", "/a:b", "/pub/...", "/x", "/Admin", "/admin/", "/PUB", "/A:b/"),
		method: pick(d, "GET", "POST", "HEAD"), host: pick(d, "api", "admin.example"),
		fields: pick(d, nil, [][2]string{{"user-agent", "ops"}}, [][2]string{{"user-agent", "dev1"}}), plain: d.oneIn(3),
	}
	if r.plain {
		return r
	}
	if d.oneIn(2) {
		r.path = ""
		for r.path == "" || !d.oneIn(3) {
			r.path += pick(d, "/", "/", "/", "/", "//", "/%2F") + pick(d, "pub", "pub", "admin", "a:b", "..", ".", "%2e%2E", "a%3Ab", "a%3ab", "%61dmin", "admin;x", ";x", "..;x",
				"%5C", `\`, "%00", "%0A", "%252e", "%C3%A4", "%C0%AE", "%FF", "ä", "%2", "a%20b", "a%2Fb", "[x]",
				"a%5cb", "..%5C", "%5C%2e", "a..", ".%20", "ADMIN", "adm%C4%B1n")
		}
	}
	if d.oneIn(4) {
		r.host = pick(d, "ADMIN.example", "admin.example.", "admin.example:80", "api:8080", "api:0", "a..b", "[::1]")
	}
	for !d.oneIn(2) {
		r.fields = append(r.fields, [2]string{pick(d, "x-team", "x-team", "X_Team", "user-agent"), pick(d, "ops", "ops", "dev1", "ops,dev1", "", "öps")})
	}
	return r
}

func (r request) head() string {
	head := fmt.Sprintf("%s %s?q=/../ HTTP/1.1\r\nHost: %s\r\n", r.method, r.path, r.host)
	for _, f := range r.fields {
		head += f[0] + ": " + f[1] + "\r\n"
	}
	return head
}

func (r request) value(i int, is func(name string) bool) ([]byte, bool) {
	all := slices.DeleteFunc(slices.Clone(r.fields), func(f [2]string) bool { return !is(strings.ToLower(f[0])) })
	if i >= len(all) {
		return nil, false
	}
	return []byte(all[i][1]), true
}

func (r request) HeaderValue(name string, i int) ([]byte, bool) {
	if name == "host" {
		return []byte(r.host), i == 0
	}
	return r.value(i, func(other string) bool { return other == name })
}

func (r request) Lookalike(name string, i int) ([]byte, bool) {
	return r.value(i, func(other string) bool {
		return other != name && strings.ReplaceAll(other, "_", "-") == strings.ReplaceAll(name, "_", "-")
	})
}

// arrived leaves out the empty fields that the application, which has echoed its own, didn't get.
func (r request) arrived(echo string) request {
	got := check.Must(textproto.NewReader(bufio.NewReader(strings.NewReader(echo + "\r\n"))).ReadMIMEHeader())
	r.fields = slices.DeleteFunc(slices.Clone(r.fields), func(f [2]string) bool {
		values := got.Values(f[0])
		return f[1] == "" && len(values) > 0 && !slices.Contains(values, "")
	})
	return r
}

// allowed reads the request as mesh-proxy does, and reports whether that forwards its path as it is.
func (r request) allowed(p *intentions.Policy, q intentions.Request) bool {
	path, readings, err := intentions.ReadPath(r.path)
	if err != nil && intentions.Opaque(r.path) {
		path, err = intentions.OpaquePath, nil
	}
	host, bad := intentions.NormalizeHost(r.host)
	if i := strings.LastIndexByte(r.host, ':'); i > strings.LastIndexByte(r.host, ']') {
		host += r.host[i:]
	}
	r.host, q.HTTP = host, &intentions.HTTPRequest{Method: r.method, Path: path, Readings: readings, Headers: &r}
	d := p.Decide(q)
	return err == nil && bad == nil && d.Allowed && d.Slashes == 0
}

// TestEnvoyIsNeverMoreOpen compares a real Envoy with Decide. It must agree about plain requests
// under policies of which apply doesn't warn.
func TestEnvoyIsNeverMoreOpen(t *testing.T) {
	t.Parallel()
	seed := cmp.Or(*policySeed, rand.Uint64())
	r, d := newRig(t), dice{rand.New(rand.NewPCG(seed, 0))}
	callers := []spiffe.ID{service("web"), service("batch"), spiffe.Service(domain, "ops", "cron"), spiffe.Service(foreign, "default", "web")}
	certs := []*tls.Certificate{r.own.cert(callers[0]), r.own.cert(callers[1]), r.own.cert(callers[2]), r.strange.cert(callers[3])}
	counts := map[[2]bool]int{}
	for range *policyCount {
		spec := d.policy(time.Now())
		spec.Service = r.plan.Policies[0].Service
		r.plan.Policies[0] = spec
		r.enforce(spec.Intentions...)
		policy := check.Must(spec.Compile(domain))
		exact := !slices.ContainsFunc(spec.Intentions, func(i intentions.Intention) bool { return len(envoy.IntentionGaps(i)) > 0 })
		compare := func(what string, got, want, same bool) {
			if counts[[2]bool{got, want}]++; got != want && (got || same) {
				t.Fatalf("-seed %d: Envoy allows: %v, mesh-proxy: %v\n%s\n%s", seed, got, want, what, check.Must(json.Marshal(spec)))
			}
		}
		for n, source := range callers {
			q := intentions.Request{Source: source, Destination: spec.Service, Port: "raw", Now: time.Now()}
			session := r.dial(certs[n], "raw", "mesh-tcp")
			compare("TCP from "+source.String(), session.hears("", greeting), policy.Decide(q).Allowed, true)
			q.Port = "web"
			c := r.dial(certs[n], "web", "http/1.1")
			for range 25 {
				one := d.request()
				head := one.head()
				status, _, echo := c.ask(head)
				if status == 0 { // Envoy has closed it after the last answer
					c = r.dial(certs[n], "web", "http/1.1")
					status, _, echo = c.ask(head)
				}
				if status == http.StatusOK { // see TestEnvoyDecidesByTheValuesThatArrive
					one = one.arrived(echo)
				}
				if status == http.StatusBadRequest { // and would take a second to close this one
					_ = c.Close()
				}
				compare(head+"from "+source.String(), status == http.StatusOK, one.allowed(policy, q), one.plain && exact)
			}
			_, _ = session.Close(), c.Close()
		}
	}
	both, neither := counts[[2]bool{true, true}], counts[[2]bool{false, false}]
	t.Logf("%d cases allowed by both, %d by neither, %d by mesh-proxy alone", both, neither, counts[[2]bool{false, true}])
	if both == 0 || neither == 0 {
		t.Error("the cases prove nothing")
	}
}

// Envoy joins the values of the headers that it knows, and drops empty ones, before any filter runs.
// mesh-proxy denies such a request. Envoy may pass it only if the application gets no empty value.
func TestEnvoyDecidesByTheValuesThatArrive(t *testing.T) {
	t.Parallel()
	r := newRig(t)
	for name, joined := range map[string]bool{"User-Agent": true, "Content-Type": true, "X-Team": false} {
		r.enforce(intentions.Intention{Source: "web", Destination: "api", Rules: []intentions.Rule{
			{Action: intentions.Allow, Headers: []intentions.HeaderMatch{{Name: name, Exact: "ops"}}},
		}})
		c := r.dial(r.own.cert(service("web")), "web", "http/1.1")
		for _, values := range [][2]string{{"ops", ""}, {"", "ops"}} {
			one := request{method: "GET", path: "/", host: "api", fields: [][2]string{{name, values[0]}, {name, values[1]}}}
			status, _, echo := c.ask(one.head())
			switch {
			case !joined && status != http.StatusForbidden:
				t.Errorf("%s %q: status %d, want 403", name, values, status)
			case joined && (strings.Count(echo, name+":") != 1 || !strings.Contains(echo, name+": ops\r\n")):
				t.Errorf("%s %q: status %d, and the application got %q, want only \"ops\"", name, values, status, echo)
			}
		}
		_ = c.Close()
	}
}

func TestEnvoyAgreesOnEncodedBackslashes(t *testing.T) {
	t.Parallel()
	r := newRig(t)
	passes := func(path string) bool {
		c := r.dial(r.own.cert(service("web")), "web", "http/1.1")
		defer func() { _ = c.Close() }()
		status, _, _ := c.ask(request{method: "GET", path: path, host: "api"}.head())
		return status == http.StatusOK
	}

	r.enforce(intentions.Intention{Source: "web", Destination: "api", Action: intentions.Allow})
	for part := range strings.FieldsSeq("jdoe .git Inc. a..b . .. %2e%2E a.. ..a .%09. %20.%20 .;x .%3B %252e%252e") {
		for _, path := range []string{"/a%5C" + part, "/" + part + "%5cb", "/a%5Cb/" + part + "%2Fc"} {
			if got, want := passes(path), intentions.Opaque(path); got != want {
				t.Errorf("%s: Envoy allows: %t, mesh-proxy: %t", path, got, want)
			}
		}
	}

	for _, action := range []intentions.Action{intentions.Allow, intentions.Deny} {
		rules := []intentions.Rule{{Action: action, PathPrefix: "/admin/"}, {Action: intentions.Allow}}
		r.enforce(intentions.Intention{Source: "web", Destination: "api", Rules: rules})
		if !passes("/a") || passes("/admin%5Cx") {
			t.Errorf("after a path rule with the action %s, only the plain path must pass", action)
		}
	}
}
