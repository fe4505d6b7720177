package api_test

import (
	"errors"
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/diagnosis"
	"github.com/meshd/meshd/server/state"
)

const (
	webToLegacy = `{"source":"web","destination":"legacy"}`
	routeOnly   = `{"source":"web","destination":"legacy","action":"allow","ports":["route-only"]}`
)

// routedWorld has the name legacy, without instances. web may call orders, which is healthy, and broken, which isn't.
// It may not call vault, which is healthy. spec is the rules of legacy's route, or its failover.
func routedWorld(t *testing.T, protocol, spec string) *world {
	t.Helper()
	w := newWorld(t).found(t)
	for _, name := range []string{"web", "legacy", "orders", "broken", "vault"} {
		service := fmt.Sprintf(`{"name":%q,"ports":[{"name":"default","protocol":%q}]}`, name, protocol)
		w.do(t, "PUT", "/v1/services/default/"+name, service, http.StatusOK, nil)
	}
	for _, name := range []string{"legacy", "orders", "broken"} {
		intention := fmt.Sprintf(`{"source":"web","destination":%q,"action":"allow"}`, name)
		w.do(t, "PUT", "/v1/intentions/default/"+name+"/default/web", intention, http.StatusOK, nil)
	}
	subsets := `{"name":"orders","subsets":{"v2":{"version":"v2"}}}`
	w.do(t, "PUT", "/v1/service_policies/default/orders", subsets, http.StatusOK, nil)
	if strings.HasPrefix(spec, `"failover"`) {
		w.do(t, "PUT", "/v1/service_policies/default/legacy", `{"name":"legacy",`+spec+`}`, http.StatusOK, nil)
	} else { // written directly, because the API rejects the unreachable rules that stored routes can have
		w.update(t, func(tx *state.Tx) error {
			return state.Routes.PutRaw(tx, catalog.Name{Namespace: "default", Name: "legacy"}, []byte(`{"name":"legacy","rules":[`+spec+`]}`))
		})
	}

	w.update(t, func(tx *state.Tx) error {
		err := state.Leases.Put(tx, "vm-b", catalog.Lease{})
		for name, health := range map[string]catalog.Health{
			"orders": catalog.HealthPassing, "vault": catalog.HealthPassing, "broken": catalog.HealthCritical,
		} {
			i := catalog.Instance{Service: name, Node: "vm-b", ID: name, Ports: []catalog.InstancePort{{Name: "default"}}}
			err = errors.Join(err, state.Instances.Put(tx, i.Key(), i),
				state.InstanceStatuses.Put(tx, i.Key(), catalog.InstanceStatus{Health: health}))
		}
		return err
	})
	return w
}

// prefixRules returns a route's rules, given pairs of a path prefix and a service.
func prefixRules(pairs ...string) string {
	var rules []string
	for i := 0; i+1 < len(pairs); i += 2 {
		rules = append(rules, fmt.Sprintf(`{"match":{"path_prefix":%q},"to":[{"service":%q}]}`, pairs[i], pairs[i+1]))
	}
	return strings.Join(rules, ",")
}

func TestRoutedNameIsJudgedByItsTargets(t *testing.T) {
	t.Parallel()
	const (
		allowed  = "ALLOWED"
		unserved = "ALLOWED, but it cannot be served now"
		depends  = "DEPENDS on the request"
		split    = `"to":[{"service":"orders","weight":1},{"service":"broken","weight":1}]}`
	)
	for name, c := range map[string]struct{ protocol, spec, verdict, fact, problem string }{
		"all paths":       {"http", prefixRules("/", "orders"), allowed, "100% to orders", ""},
		"auto":            {"auto", prefixRules("/", "orders"), allowed, "only to HTTP", ""},
		"two rules":       {"http", prefixRules("/a", "orders", "/", "orders"), allowed, "rule 1 goes to orders", ""},
		"shadowed rule":   {"http", prefixRules("/", "orders", "/a", "broken"), allowed, "100% to orders", ""},
		"broken":          {"http", prefixRules("/", "broken"), unserved, "no healthy instance", "rule 1"},
		"denied":          {"http", prefixRules("/", "vault"), "DENIED by policy", "web to call vault", ""},
		"first broken":    {"http", prefixRules("/a", "broken", "/", "orders"), depends, "broken: it has no", "rule 1"},
		"last broken":     {"http", prefixRules("/a", "orders", "/", "broken"), depends, "broken: it has no", "rule 2"},
		"one denied":      {"http", prefixRules("/a", "vault", "/", "orders"), depends, "web to call vault", ""},
		"some paths":      {"http", prefixRules("/a", "orders"), depends, "no rule matches", "unless they match"},
		"HTTP redirect":   {"http", `{"redirect":{"host":"b.test"}}`, "REDIRECTED", "b.test", ""},
		"TCP redirect":    {"tcp", `{"to":[{"service":"orders"}]}`, allowed, "100% to orders", ""},
		"empty subset":    {"tcp", `{"to":[{"service":"orders","subset":"v2"}]}`, unserved, "subset v2", "rule 1"},
		"split":           {"http", `{` + split, allowed, "broken is skipped", ""},
		"strict split":    {"http", `{"strict":true,` + split, unserved, "50% to broken", "rule 1"},
		"failover":        {"tcp", `"failover":[{"service":"broken"},{"service":"orders"}]`, allowed, "(failover)", ""},
		"broken failover": {"tcp", `"failover":[{"service":"broken"}]`, unserved, "failover to broken", "no failover"},
		"denied failover": {"tcp", `"failover":[{"service":"vault"}]`, unserved, "web to call vault", ""},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := routedWorld(t, c.protocol, c.spec)

			var e client.Explanation
			w.do(t, "POST", "/v1/explain", webToLegacy, http.StatusOK, &e)
			works := c.verdict == allowed || c.verdict == "REDIRECTED"
			if e.Verdict != c.verdict || e.Works != works || !strings.Contains(fmt.Sprint(e.Facts), c.fact) {
				t.Errorf("got %q, works: %t, %v; want %q and %q", e.Verdict, e.Works, e.Facts, c.verdict, c.fact)
			}

			spec := catalog.Service{Name: "legacy", Ports: []catalog.ServicePort{{Name: "default"}}}
			found := diagnosis.Service(spec, status[client.ServiceStatus](t, w, "/v1/services/default/legacy"))
			if len(found) != 1 || (found[0].Code == "") != (c.problem == "") || !strings.Contains(found[0].Cause, c.problem) {
				t.Errorf("check finds %+v, want the problem %q", found, c.problem)
			}
		})
	}
}

func TestDeniedRoutedNameNeedsNoInstances(t *testing.T) {
	t.Parallel()
	w := routedWorld(t, "http", prefixRules("/", "orders"))
	w.do(t, "DELETE", "/v1/intentions/default/legacy/default/web", "", http.StatusOK, nil)
	got := w.as(t, w.token, "POST", "/v1/explain", webToLegacy, http.StatusOK, nil)
	if !strings.Contains(got, "intention allow web legacy") || strings.Contains(got, "define service legacy") {
		t.Errorf("wrong advice: %s", got)
	}
}

func TestExplainNamesOnlyReadableTargets(t *testing.T) {
	t.Parallel()
	const request = `{"source":"web","destination":"legacy","method":"GET","path":"/"}`
	for spec, want := range map[string]int{
		prefixRules("/", "vault"):                                                 http.StatusForbidden,
		prefixRules("/a", "vault", "/", "orders"):                                 http.StatusOK,
		`{"to":[{"service":"orders","weight":1},{"service":"vault","weight":1}]}`: http.StatusOK,
		`{"to":[{"service":"orders"}],"mirror":{"service":"vault"}}`:              http.StatusOK,
		`"failover":[{"service":"vault"}]`:                                        http.StatusOK,
	} {
		w := routedWorld(t, "http", spec)
		w.policy(t, "team", rule("intention", "default", "legacy", "read"), rule("intention", "default", "orders", "read"))
		token := w.grant(t, "team", "team")
		for _, question := range []string{webToLegacy, request} {
			if got := w.as(t, token, "POST", "/v1/explain", question, want, nil); strings.Contains(got, "vault") {
				t.Errorf("%s: the response names a hidden target: %s", spec, got)
			}
		}
	}
}

func TestRouteOnlyIntentionIsEnough(t *testing.T) {
	t.Parallel()
	for spec, question := range map[string]string{
		prefixRules("/", "orders"):          `{"source":"web","destination":"legacy","method":"GET","path":"/a%5Cb"}`,
		`"failover":[{"service":"broken"}]`: webToLegacy,
	} {
		w := routedWorld(t, "http", spec)
		w.do(t, "PUT", "/v1/intentions/default/legacy/default/web", routeOnly, http.StatusOK, nil)

		var e client.Explanation
		w.do(t, "POST", "/v1/explain", question, http.StatusOK, &e)
		if !strings.HasPrefix(e.Verdict, "ALLOWED") || e.Works == strings.Contains(spec, "broken") {
			t.Errorf("%s: got %q, %v", spec, e.Verdict, e.Facts)
		}
	}
}

func TestRoutedNameFollowsFailoverRules(t *testing.T) {
	t.Parallel()
	for from, works := range map[string]bool{"broken": true, "vault": false} {
		w := routedWorld(t, "http", prefixRules("/", from))
		policy := fmt.Sprintf(`{"name":"legacy","failover_rules":[{"from":{"service":%q},"to":[{"service":"orders"}]}]}`,
			from)
		w.do(t, "PUT", "/v1/service_policies/default/legacy", policy, http.StatusOK, nil)

		var e client.Explanation
		w.do(t, "POST", "/v1/explain", webToLegacy, http.StatusOK, &e)
		if e.Works != works {
			t.Errorf("%s: got %q, %v", from, e.Verdict, e.Facts)
		}
		if got := status[client.ServiceStatus](t, w, "/v1/services/default/legacy"); got.RoutingProblem != "" {
			t.Errorf("%s: %s", from, got.RoutingProblem)
		}
	}
}

func TestIntentionCheckFollowsRouteOnlyIntention(t *testing.T) {
	t.Parallel()
	const request = `{"source":"web","destination":"legacy","method":"GET","path":"/a"}`
	mixed := prefixRules("/a", "orders", "/", "vault")
	for _, c := range []struct {
		spec, question   string
		allowed, depends bool
	}{
		{prefixRules("/", "orders"), webToLegacy, true, false},
		{prefixRules("/", "vault"), webToLegacy, false, false},
		{`"failover":[{"service":"orders"}]`, webToLegacy, true, false},
		{mixed, webToLegacy, false, true},
		{mixed, request, true, false},
	} {
		w := routedWorld(t, "http", c.spec)
		w.do(t, "PUT", "/v1/intentions/default/legacy/default/web", routeOnly, http.StatusOK, nil)

		var got client.Access
		w.do(t, "POST", "/v1/intentions/check", c.question, http.StatusOK, &got)
		if got.Allowed != c.allowed || (got.Reason == client.ReasonDepends) != c.depends {
			t.Errorf("%+v: got %+v", c, got)
		}

		const ownPort = `{"source":"web","destination":"legacy","port":"default"}`
		w.do(t, "POST", "/v1/intentions/check", ownPort, http.StatusOK, &got)
		if got.Allowed {
			t.Errorf("%+v: the name's own port is allowed", c)
		}

		w.policy(t, "team", rule("intention", "default", "legacy", "read"))
		w.as(t, w.grant(t, "team", "team"), "POST", "/v1/intentions/check", c.question, http.StatusForbidden, nil)
	}
}

func TestRealRouteOnlyPortIsReported(t *testing.T) {
	t.Parallel()
	w := routedWorld(t, "http", prefixRules("/", "orders"))
	w.do(t, "PUT", "/v1/intentions/default/vault/default/web", strings.ReplaceAll(routeOnly, "legacy", "vault"),
		http.StatusOK, nil)
	w.do(t, "PUT", "/v1/services/default/vault", `{"name":"vault","ports":[{"name":"route-only"}]}`, http.StatusOK, nil)
	if got := w.as(t, w.token, "GET", danglingPath, "", http.StatusOK, nil); !strings.Contains(got, "has a real port") {
		t.Errorf("no warning: %s", got)
	}
}
