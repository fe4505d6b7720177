package api_test

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/explain"
	"github.com/meshd/meshd/server/state"
)

// tenants is a mesh with the namespaces a and b. The tokens a, b and c may write their namespace, and
// the resources with their prefix; b and c may also write the names that begin with "shared".
type tenants struct {
	*world
	t      *testing.T
	tokens map[string]string
}

func newTenants(t *testing.T) *tenants {
	t.Helper()
	m := &tenants{world: newWorld(t), t: t}
	m.tokens = map[string]string{"admin": m.token}
	m.update(t, func(tx *state.Tx) error {
		return state.Clusters.Put(tx, state.Singleton{}, state.Cluster{FeatureLevel: catalog.FeatureLevel})
	})
	const named = "namespace,label,jwt_provider,node,set,policy,role,join_token"
	m.policy(t, "sharing", rule(named, "", "shared*", "write"))
	for team, more := range map[string][]string{"a": nil, "b": {"sharing"}, "c": {"sharing"}} {
		m.policy(t, team, rule("service,intention,gateway,export", team, "*", "write"), rule(named, "", team+"*", "write"))
		m.tokens[team] = m.grant(t, team, append(more, team)...)
	}
	m.apply("admin", `namespace {"name":"a"}`, `namespace {"name":"b"}`)
	return m
}

// manifestOf returns the resources of an apply request, from "KIND JSON".
func manifestOf(resources []string) string {
	var all []string
	for _, r := range resources {
		kind, spec, _ := strings.Cut(r, " ")
		all = append(all, fmt.Sprintf(`{"kind":%q,"spec":%s}`, kind, spec))
	}
	return `"resources":[` + strings.Join(all, ",") + `]`
}

func (m *tenants) send(who, method, path, body string, want int) string {
	m.t.Helper()
	status, text := call(m.t, method, m.url+path, m.tokens[who], body)
	if status != want {
		m.t.Fatalf("%s: %s %s %s: %d %s, want %d", who, method, path, body, status, text, want)
	}
	return text
}

func (m *tenants) apply(who string, resources ...string) string {
	m.t.Helper()
	return m.send(who, http.MethodPost, "/v1/apply", "{"+manifestOf(resources)+"}", http.StatusOK)
}

func (m *tenants) remove(who, path string) {
	m.t.Helper()
	m.send(who, http.MethodDelete, "/v1/"+path, "", http.StatusOK)
}

// expect checks whether a GET from source to destination is allowed.
func (m *tenants) expect(when, source, destination string, want bool) {
	m.t.Helper()
	from, _ := catalog.ParseName(source)
	to, _ := catalog.ParseName(destination)
	policy, err := m.state.Snapshot().Policy(trustDomain, to)
	if err != nil {
		m.t.Fatal(err)
	}
	request := intentions.Request{
		Source: spiffe.Service(trustDomain, from.Namespace, from.Name), Destination: to, Now: time.Now(), HTTP: &intentions.HTTPRequest{Method: http.MethodGet, Path: "/"},
	}
	if d := policy.Decide(request); d.Allowed != want {
		m.t.Errorf("%s: %s → %s: %+v, want allowed = %v", when, source, destination, d, want)
	}
}

// reported checks which resources have alerts about broken references.
func (m *tenants) reported(want ...string) {
	m.t.Helper()
	var got []string
	for _, a := range explain.ReferenceAlerts(m.state.Snapshot()) {
		words := strings.Fields(a.Summary)
		got = append(got, words[0]+" "+words[1])
	}
	slices.Sort(got)
	if slices.Sort(want); !slices.Equal(got, want) {
		m.t.Errorf("alerts about %q, want %q", got, want)
	}
}

func intention(source, destination, terms string) string {
	return fmt.Sprintf(`intention {"source":%q,"destination":%q,%s}`, source, destination, terms)
}

const (
	allowAll   = `"action":"allow"`
	denyAll    = `"action":"deny"`
	allowPosts = `"rules":[{"action":"allow","methods":["POST"]}]`
)

func TestNewNamespaceInheritsNothing(t *testing.T) {
	t.Parallel()
	m := newTenants(t)
	allow, node := intention("a/*", "b/ledger", allowAll), `node {"name":"vm","services":["a/*","b/*"]}`
	m.apply("b", allow, intention("spiffe://"+trustDomain+"/ns/a/svc/web", "b/spelled", allowAll),
		`label {"name":"b-friends","services":["a/*","b/web"]}`, intention("label:b-friends", "b/labeled", allowAll),
		intention("*", "b/open", allowAll), intention("label:b-friends", "b/open", allowPosts),
		intention("*", "b/public", allowAll), intention("a/*", "b/public", allowPosts),
		`gateway {"namespace":"b","name":"edge","listeners":[{"name":"http","port":80,"protocol":"http"}],"sites":[{"name":"all","hosts":["*"],"service":"a/web"}]}`)
	m.apply("admin", node, `join_rule {"name":"ci","node":"ci-{sub}","namespace":"a","services":["*"],"match":{"sub":"ci"},"jwt":{"audience":"m","jwks_url":"https://127.0.0.1:1/"}}`)
	m.send("a", http.MethodPost, "/v1/join-tokens", `{"node":"a-1","services":["a/*"]}`, http.StatusOK)
	written := m.send("b", http.MethodGet, "/v1/intentions?namespace=b", "", http.StatusOK)

	m.remove("admin", "namespaces/a")
	m.apply("admin", `namespace {"name":"a"}`)
	if text := m.apply("b", allow); !strings.Contains(text, "refers to an earlier namespace a") {
		t.Errorf("applying the same file again doesn't warn: %s", text)
	}
	for _, service := range []string{"ledger", "spelled", "labeled", "open", "public"} {
		m.expect("new namespace", "a/web", "b/"+service, false)
	}
	m.expect("the rest of the label", "b/web", "b/labeled", true)
	m.send("a", http.MethodPut, "/v1/services/a/web", `{"namespace":"a","name":"web"}`, http.StatusForbidden)
	s, web := m.state.Snapshot(), catalog.Name{Namespace: "a", Name: "web"}
	vm, _ := state.Nodes.Get(s, "vm")
	ci, _ := state.JoinRules.Get(s, "ci")
	edge, _ := state.Gateways.Effective(s, catalog.Name{Namespace: "b", Name: "edge"})
	if !slices.Equal(vm.Value.Services, []string{"b/*"}) || len(ci.Value.Patterns()) > 0 || strings.Contains(string(edge), web.String()) {
		t.Errorf("node %+v, join rule %q, gateway %s", vm.Value, ci.Value.Patterns(), edge)
	}
	for _, token := range state.JoinTokens.All(s) {
		if len(token.Value.Services) > 0 {
			t.Errorf("an old join token grants %q", token.Value.Services)
		}
	}
	_, before, _ := strings.Cut(written, `"items"`)
	if now := m.send("b", http.MethodGet, "/v1/intentions?namespace=b", "", http.StatusOK); !strings.Contains(now, before[:strings.LastIndex(before, "]")]) {
		t.Errorf("the intentions were rewritten:\n%s\n%s", written, now)
	}
	m.reported("intention a/*", "intention a/*", "intention a/web", "label b-friends", "gateway b/edge", "node vm", "join_rule ci", "policy a")

	m.apply("b", intention("a/*", "b/ledger", allowAll+`,"reason":"the new team"`))
	m.expect("after a change", "a/web", "b/ledger", true)
	m.apply("b", `label {"name":"b-friends","services":["a/*","b/web","b/cron"]}`)
	m.expect("after another entry was added", "a/web", "b/labeled", false)
	m.apply("b", `label {"name":"b-friends","services":["b/web"]}`)
	m.apply("b", `label {"name":"b-friends","services":["a/*"]}`)
	m.expect("after the entry was added again", "a/web", "b/labeled", true)

	m.remove("admin", "namespaces/a")
	m.apply("b", intention("a/*", "b/ledger", denyAll))
	m.apply("admin", `namespace {"name":"a"}`, node)
	if vm, _ := state.Nodes.Get(m.state.Snapshot(), "vm"); !vm.Value.MayRun(web) {
		t.Errorf("a node that is applied together with the namespace has %q", vm.Value.Services)
	}
	m.send("admin", http.MethodPut, "/v1/namespaces/a--deleted", `{"name":"a--deleted"}`, http.StatusBadRequest)
}

func TestTeamRecreatesItsNamespace(t *testing.T) {
	t.Parallel()
	m := newTenants(t)
	m.apply("b", intention("a/*", "b/ledger", allowAll))
	m.remove("a", "namespaces/a")
	m.expect("deleted", "a/web", "b/ledger", false)
	m.apply("a", `namespace {"name":"a"}`, `service {"namespace":"a","name":"web"}`)
	m.expect("recreated by the team", "a/web", "b/ledger", true)
	m.reported()

	m.remove("a", "services/a/web")
	m.remove("a", "namespaces/a")
	m.apply("admin", `namespace {"name":"a"}`)
	m.expect("recreated by another caller", "a/web", "b/ledger", false)
	m.reported("intention a/*", "policy a")
}

// TestReferencesFromEarlierVersions: these have no tombstone, and no record of their writer's rights.
func TestReferencesFromEarlierVersions(t *testing.T) {
	t.Parallel()
	m := newTenants(t)
	m.apply("b", `label {"name":"b-old","services":["b/web"]}`)
	m.update(t, func(tx *state.Tx) error {
		for _, i := range []intentions.Intention{{Source: "gone/*", Action: intentions.Allow}, {Source: "label:b-old", Action: intentions.Allow}} {
			i.Destination = "a/x"
			key, _ := i.Key()
			if err := state.Intentions.Put(tx, key, i); err != nil {
				return err
			}
		}
		return nil
	})
	m.reported("intention gone/*")
	m.remove("b", "labels/b-old")
	m.apply("admin", `namespace {"name":"gone"}`)
	m.expect("recreated", "gone/web", "a/x", false)
	m.reported("intention gone/*", "intention label:b-old")
}

func TestForeignReferencesBlockNothing(t *testing.T) {
	t.Parallel()
	for _, owner := range []string{"b", "admin"} {
		m := newTenants(t)
		const (
			provider = `jwt_provider {"name":"shared","issuer":"%s","jwks_url":"https://127.0.0.1:1/"}`
			jwt      = `"jwt":{"provider":"shared","audiences":["x"]}`
			policy   = `service_policy {"namespace":"a","name":"x","ext_authz":{"service":"b/authz"},"timeouts":{"request":"%s"}}`
			edge     = `gateway {"namespace":"a","name":"edge","listeners":[{"name":"http","port":%d,"protocol":"http"}],"sites":[{"name":"all","hosts":["*"],"service":"a/x","access":[{` + jwt + `}]}]}`
		)
		prune := func(resources ...string) {
			m.send(owner, http.MethodPost, "/v1/apply", `{"set":"b","prune":true,`+manifestOf(resources)+"}", http.StatusOK)
		}
		prune(`service {"namespace":"b","name":"authz","ports":[{"name":"grpc","protocol":"grpc"}]}`, `label {"name":"shared","services":["b/web"]}`,
			fmt.Sprintf(provider, "b"), intention("b/old", "b/api", allowAll))
		m.apply("admin", `policy {"name":"shared","rules":[{"kinds":["set"],"name":"a-x","verbs":["read"]}]}`)
		m.apply("a", fmt.Sprintf(policy, "1s"), fmt.Sprintf(edge, 80), `role {"name":"a","policies":["shared"]}`,
			intention("*", "a/x", allowAll), intention("label:shared", "a/x", denyAll), intention("label:shared", "a/y", allowAll), intention("a/y", "a/z", allowAll+","+jwt))

		m.apply(owner, `service {"namespace":"b","name":"authz","ports":[{"name":"grpc","protocol":"tcp"}]}`)
		prune(intention("b/old", "b/api", denyAll))
		m.remove(owner, "policies/shared")
		m.expect("pruned", "b/old", "b/api", false)
		m.apply("a", fmt.Sprintf(policy, "2s"), fmt.Sprintf(edge, 81), intention("a/y", "a/z", allowAll+`,"reason":"edited",`+jwt))

		m.apply("c", `label {"name":"shared","services":["a/web"]}`, fmt.Sprintf(provider, "c"))
		m.apply("admin", `policy {"name":"shared","rules":[{"kinds":["*"],"namespace":"*","name":"*","verbs":["write"]}]}`)
		m.expect("the deny of the deleted label", "b/web", "a/x", false)
		m.expect("the allow of the deleted label", "b/web", "a/y", false)
		m.expect("the new label's allow", "a/web", "a/y", false)
		m.expect("the new label's deny", "a/web", "a/x", true)
		s := m.state.Snapshot()
		role, _ := state.Roles.Get(s, "a")
		site, _ := state.Gateways.Get(s, catalog.Name{Namespace: "a", Name: "edge"})
		names := site.Value.Providers()
		for _, rec := range s.IntentionsFor(catalog.Name{Namespace: "a", Name: "z"}) {
			names = append(names, rec.Value.Providers()...)
		}
		if len(names) != 2 || slices.Contains(names, "shared") || len(role.Value.Policies) > 0 {
			t.Errorf("%s: providers %q and policies %q are inherited", owner, names, role.Value.Policies)
		}
		m.reported("intention label:shared", "intention label:shared", "intention a/y", "gateway a/edge", "role a", "service_policy a/x")
	}
}

func TestOwnReferencesStillBlock(t *testing.T) {
	t.Parallel()
	m := newTenants(t)
	m.apply("b", `label {"name":"b-old"}`, intention("label:b-old", "b/x", denyAll), `policy {"name":"b-1","rules":[{"kinds":["set"],"name":"b-x","verbs":["read"]}]}`,
		`role {"name":"b-1","policies":["b-1"]}`, `service {"namespace":"b","name":"authz","ports":[{"name":"grpc","protocol":"grpc"}]}`,
		`service_policy {"namespace":"b","name":"x","ext_authz":{"service":"b/authz"}}`)
	for _, path := range []string{"labels/b-old", "policies/b-1", "services/b/authz"} {
		m.send("b", http.MethodDelete, "/v1/"+path, "", http.StatusConflict)
	}
}

func TestNextPeerInheritsOnlyAsTheSameMesh(t *testing.T) {
	t.Parallel()
	m := newTenants(t)
	pair := func(domain string) (exported, allowed bool) {
		m.apply("admin", `peer {"name":"site"}`)
		m.update(t, func(tx *state.Tx) error {
			if err := tx.RestorePeer("site", domain); err != nil {
				return err
			}
			return state.Pairings.Put(tx, "site", state.Pairing{Theirs: ca.Hash{1}, Site: state.Site{
				TrustDomain: domain, Gateways: peers.Gateways{Service: catalog.Name{Namespace: "default", Name: "mesh-gateway"}},
			}})
		})
		s, api := m.state.Snapshot(), catalog.Name{Namespace: "b", Name: "api"}
		policy, _ := s.Policy(trustDomain, api)
		defer m.remove("admin", "peers/site")
		return state.Exported(s, api, "site"), policy.MayAllow(spiffe.Service(domain, "default", "web"))
	}
	m.apply("b", `export {"namespace":"b","name":"api","to":["site"]}`, intention("site:web", "b/api", allowAll))
	for _, domain := range []string{"first.test", "other.test", "first.test", "first.test", "other.test"} {
		if exported, allowed := pair(domain); exported != (domain == "first.test") || allowed != exported {
			t.Errorf("paired with %s: exported %v, allowed %v", domain, exported, allowed)
		}
	}
}

func TestReferenceAlertsGoToTheReferrer(t *testing.T) {
	t.Parallel()
	m := newTenants(t)
	m.apply("b", intention("a/*", "b/ledger", allowAll), `label {"name":"b-friends","services":["a/*"]}`)
	m.remove("admin", "namespaces/a")
	m.alerts.worse = explain.ReferenceAlerts(m.state.Snapshot())
	for who, want := range map[string]int{"b": 2, "c": 0, "admin": 3} {
		if text := m.send(who, http.MethodGet, "/v1/alerts", "", http.StatusOK); strings.Count(text, `"`+client.FactWarn+`"`) != want {
			t.Errorf("%s sees %s, want %d alerts", who, text, want)
		}
	}
}
