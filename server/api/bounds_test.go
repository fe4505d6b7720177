package api_test

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

func mentions(t *testing.T, text, want string) {
	t.Helper()
	if !strings.Contains(text, want) {
		t.Errorf("got %.400s, want %q in it", text, want)
	}
}

// costly returns an intention whose n expressions take about 90 KiB each.
func costly(source string, n int) intentions.Intention {
	i := intentions.Intention{Source: source, Destination: "api"}
	for k := range n {
		i.Rules = append(i.Rules, intentions.Rule{Action: intentions.Allow, PathRegex: fmt.Sprintf(`/r%d/\pL{900}`, k)})
	}
	return i
}

func TestCostlyExpressionsAreRefused(t *testing.T) {
	t.Parallel()
	w := newWorld(t).found(t)
	classes := jsonOf(t, strings.Repeat(`\pL`, 340))
	route := `{"name":"api","rules":[{"match":{"query":[{"name":"q","reg\u0065x":` + classes + `}]}}]}`
	intention := jsonOf(t, costly("web", 128))
	for _, c := range []struct{ method, path, body, want string }{
		{http.MethodPut, apiRoute, route, "rules[0].match.query[0].regex"},
		{http.MethodPut, "/v1/intentions/default/api/default/web", intention, "limit for one resource"},
		{http.MethodPut, "/v1/gateways/default/edge", `{"name":"edge","sites":[{"rules":[{"match":{"path_regex":` + classes + `}}]}]}`, "the limit is 512 KiB"},
		{http.MethodPost, "/v1/apply", `{"resources":[{"kind":"intention","spec":` + intention + `}]}`, "limit for one resource"},
		{http.MethodPost, "/v1/intentions/plan", `{"intentions":[` + intention + `]}`, "limit for one resource"},
		{http.MethodPost, "/v1/export", `{"resources":[{"kind":"route","spec":` + route + `}]}`, "the limit is 512 KiB"},
		{http.MethodPost, "/v1/parse", jsonOf(t, client.Manifest{Name: "a.json", Text: `{"kind":"route",` + route[1:]}), "the limit is 512 KiB"},
		{http.MethodGet, "/v1/search?q=~(" + strings.Repeat("a", 100) + ")%7B1000%7D", "", "the limit is 512 KiB"},
	} {
		mentions(t, w.as(t, w.token, c.method, c.path, c.body, http.StatusBadRequest, nil), c.want)
	}
}

func TestStoredCostlyExpressionsKeepWorking(t *testing.T) {
	t.Parallel()
	w := newWorld(t).found(t)
	const path = "/v1/intentions/default/api/default/web"
	stored := costly("web", 120)
	key, _ := stored.Key()
	w.update(t, func(tx *state.Tx) error { return state.Intentions.Put(tx, key, stored) })
	if _, err := w.state.Snapshot().Policy(trustDomain, catalog.Name{Namespace: "default", Name: "api"}); err != nil {
		t.Fatal(err)
	}
	w.do(t, http.MethodPut, path, jsonOf(t, stored), http.StatusOK, nil)
	stored.Rules = append([]intentions.Rule{{Action: intentions.Deny, PathPrefix: "/admin"}}, stored.Rules...)
	w.do(t, http.MethodPut, path, jsonOf(t, stored), http.StatusOK, nil)
	stored.Rules[0].Action = "maybe"
	mentions(t, w.as(t, w.token, http.MethodPut, path, jsonOf(t, stored), http.StatusBadRequest, nil), "rules[0].action")
	w.do(t, http.MethodPut, path, jsonOf(t, costly("web", 121)), http.StatusBadRequest, nil)
	w.do(t, http.MethodDelete, path, "", http.StatusOK, nil)
}

func TestQuotas(t *testing.T) {
	t.Parallel()
	w := newWorld(t).found(t)
	w.policy(t, "shop", rule("service,intention", "shop", "*", "write"), rule("namespace,set", "", "shop", "write"))
	team := w.grant(t, "shop", "shop")
	const namespace, service, intention = "/v1/namespaces/shop", "/v1/services/shop/", "/v1/intentions/shop/a/default/"
	spec := func(name string) string { return `{"namespace":"shop","name":"` + name + `"}` }
	set := func(names ...string) string {
		request := client.ApplyRequest{Set: "shop", Prune: true}
		for _, name := range names {
			request.Resources = append(request.Resources, client.Resource{Kind: client.KindService, Spec: []byte(spec(name))})
		}
		return jsonOf(t, request)
	}
	from := func(source, terms string) string {
		return `{"source":"` + source + `","destination":"shop/a",` + terms + `}`
	}
	w.as(t, team, http.MethodPut, namespace, `{"name":"shop"}`, http.StatusOK, nil)
	w.as(t, team, http.MethodPost, "/v1/apply", set("a", "b", "c"), http.StatusOK, nil)
	const limited = `{"name":"shop","quota":{"services":1,"intentions":1,"regex_mib":0}}`
	for n, step := range []struct {
		token, method, path, body string
		status                    int
		says                      string
	}{
		{team, http.MethodPut, namespace, limited, http.StatusForbidden, "ask an operator"},
		{w.token, http.MethodPut, namespace, `{"name":"shop","quota":{"routes":-1}}`, http.StatusBadRequest, "quota.routes"},
		{w.token, http.MethodPut, namespace, limited, http.StatusOK, ""},
		{team, http.MethodPut, namespace, limited, http.StatusOK, ""},
		{team, http.MethodPut, namespace, `{"name":"shop"}`, http.StatusForbidden, "quota"},
		{team, http.MethodPut, service + "d", spec("d"), http.StatusConflict, "shop would have 4 services, but its quota is 1"},
		{team, http.MethodPut, service + "a", `{"namespace":"shop","name":"a","ports":[{"name":"http"}]}`, http.StatusOK, ""},
		{team, http.MethodPost, "/v1/apply", set("a", "b", "d"), http.StatusOK, ""},
		{team, http.MethodPost, "/v1/apply", set("a", "b"), http.StatusOK, ""},
		{team, http.MethodPost, "/v1/apply", set("a", "b", "c"), http.StatusConflict, "3 services"},
		{team, http.MethodPut, intention + "x", from("x", `"rules":[{"action":"allow","path_regex":"/a+"}]`), http.StatusConflict, "1 MiB of compiled"},
		{team, http.MethodPut, intention + "x", from("x", `"action":"allow"`), http.StatusOK, ""},
		{team, http.MethodPut, intention + "y", from("y", `"action":"allow"`), http.StatusConflict, "2 allow intentions"},
		{team, http.MethodPut, intention + "y", from("y", `"action":"deny"`), http.StatusOK, ""},
		{team, http.MethodPut, intention + "y", from("y", `"action":"allow"`), http.StatusConflict, "2 allow intentions"},
		{team, http.MethodDelete, intention + "x", "", http.StatusOK, ""},
		{team, http.MethodPut, intention + "y", from("y", `"action":"allow"`), http.StatusOK, ""},
		{team, http.MethodDelete, intention + "y", "", http.StatusOK, ""},
		{team, http.MethodDelete, service + "a", "", http.StatusOK, ""},
		{team, http.MethodDelete, service + "b", "", http.StatusOK, ""},
		{team, http.MethodDelete, namespace, "", http.StatusForbidden, "quota"},
		{w.token, http.MethodDelete, namespace, "", http.StatusOK, ""},
	} {
		if status, text := call(t, step.method, w.url+step.path, step.token, step.body); status != step.status || !strings.Contains(text, step.says) {
			t.Fatalf("step %d: %d %s, want %d %q", n, status, text, step.status, step.says)
		}
	}
}

func TestWatchesAreSharedFairly(t *testing.T) {
	t.Parallel()
	w := newWorldWith(t, time.Hour) // heartbeats of 512 watches would take all the CPU
	w.policy(t, "a", rule("service", "a", "*", "write"), rule("token", "", "*", "write"))
	w.policy(t, "a-reader", rule("service", "a", "x*", "read"))
	w.policy(t, "b", rule("service", "b", "*", "write"))
	const path = "/v1/services?watch=true"
	leaking := w.grant(t, "a", "a")
	var minted client.NewToken
	w.as(t, leaking, http.MethodPost, "/v1/tokens", `{"policies":["a-reader"]}`, http.StatusOK, &minted)
	open := func(token string, most int) (streams []<-chan string) {
		for range most {
			events := w.events(t, path, token)
			if <-events != "reset" {
				break
			}
			streams = append(streams, events)
		}
		return streams
	}
	first := open(leaking, 600)
	mentions(t, w.as(t, leaking, http.MethodGet, path, "", http.StatusServiceUnavailable, nil), "fair share")
	// Team a's second token takes from its first, so team b still gets half.
	open(minted.Secret, 600)
	if other := open(w.grant(t, "b", "b"), 600); len(first) != 512 || len(other) != 256 {
		t.Errorf("team a got %d watches alone, and then team b got %d", len(first), len(other))
	}
	last := ""
	for last = range first[0] {
	}
	if last != "error unavailable" {
		t.Errorf("a preempted watch ended with %q", last)
	}
	admin := &world{url: w.local}
	if got := <-admin.events(t, path, ""); got != "reset" {
		t.Errorf("the admin socket got %q", got)
	}
}

func TestJWTProvidersAreSharedFairly(t *testing.T) {
	t.Parallel()
	w := newWorld(t).found(t)
	put := func(team string, status int) {
		w.policy(t, team, rule("jwt_provider", "", team+"-*", "write"))
		body := `{"name":"` + team + `-sso","issuer":"https://sso.example.com","jwks_url":"https://sso.example.com/keys"}`
		w.as(t, w.grant(t, team, team), http.MethodPut, "/v1/jwt_providers/"+team+"-sso", body, status, nil)
	}
	for i := range 256 {
		name := fmt.Sprint("a-", i)
		w.update(t, func(tx *state.Tx) error { return state.JWTProviders.Put(tx, name, intentions.JWTProvider{Name: name}) })
	}
	put("a", http.StatusConflict)
	put("b", http.StatusOK)
}
