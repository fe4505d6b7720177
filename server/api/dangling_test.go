package api_test

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/explain"
	"github.com/meshd/meshd/server/state"
)

const danglingPath = "/v1/references/dangling"

// A referenceRow is a field that names something else. resource is "KIND JSON", with @ in place of the name.
type referenceRow struct {
	resource, right, typo string
	rejected              bool
}

func referenceRows() []referenceRow {
	const (
		warns, rejects = false, true

		intention = `intention {"source":"web","destination":"billing","action":"allow",`
		policy    = `service_policy {"name":"ledger",`
		route     = `route {"name":"ledger",`
		site      = `gateway {"name":"front","listeners":[{"name":"l","port":80,"protocol":"http"}],"sites":[{"name":"s","hosts":["a.test"],`
		adoption  = `adoption {"name":"billing","stage":"seen",`
		address   = adoption + `"addresses":[{"address":"10.0.0.9:80",`
		access    = `policy {"name":"p","rules":[{"verbs":["read"],`
		joinRule  = `join_rule {"name":"j","node":"n","match":{"sub":"x"},"jwt":{"audience":"mesh","jwks_url":"https://a.test/keys"},`
		limiter   = policy + `"rate_limit_service":{"domain":"d","descriptors":[{"entries":[{"key":"k","value":"v"}]}],`
		rollout   = `rollout {"to":{"version":"v2"},"from":{"version":"v1"},`
	)

	return []referenceRow{
		{`node {"name":"n","services":["@"]}`, "billing", "biling", warns},
		{`node {"name":"n","services":["@/*"]}`, "shop", "shpo", warns},
		{`service {"name":"s","namespace":"@"}`, "shop", "shpo", rejects},
		{`egress {"name":"a.test","service":"out","gateways":["@"]}`, "vm-1", "vm1", warns},
		{`egress {"name":"a.test","service":"@/out"}`, "shop", "shpo", rejects},
		{`peer {"name":"p","gateway":"@"}`, "billing", "biling", warns},
		{`export {"name":"@","to":["europe"]}`, "billing", "biling", warns},
		{`export {"name":"billing","to":["@"]}`, "europe", "eurpoe", warns},
		{`label {"name":"l","services":["@"]}`, "shop/cart", "shop/crat", warns},
		{`label {"name":"l","services":["@"]}`, "shop/cart", "cart", warns},
		{`label {"name":"l","services":["@/*"]}`, "shop", "shpo", rejects},

		{`intention {"source":"@","destination":"billing","action":"deny"}`, "web", "wbe", warns},
		{`intention {"source":"@:web","destination":"billing","action":"deny"}`, "europe", "eurpoe", warns},
		{`intention {"source":"@/*","destination":"billing","action":"deny"}`, "shop", "shpo", rejects},
		{`intention {"source":"label:@","destination":"billing","action":"deny"}`, "pci", "pic", rejects},
		{`intention {"source":"web","destination":"@","action":"deny"}`, "billing", "biling", warns},
		{intention + `"ports":["@"]}`, "metrics", "9104", warns},
		{intention + `"observe":{"action":"allow","ports":["@"]}}`, "metrics", "metric", warns},
		{intention + `"jwt":{"provider":"@","audiences":["a"]}}`, "okta", "otka", rejects},

		{`service_policy {"name":"@"}`, "ledger", "leger", warns},
		{policy + `"ports":[{"name":"@"}]}`, "metrics", "metric", rejects},
		{policy + `"failover":[{"service":"@"}]}`, "billing", "biling", rejects},
		{policy + `"failover":[{"service":"billing","port":"@"}]}`, "metrics", "9104", rejects},
		{policy + `"ports":[{"name":"main","failover":[{"service":"billing","subset":"@"}]}]}`, "primary", "primry", rejects},
		{policy + `"failover_rules":[{"to":[{"service":"@"}]}]}`, "billing", "biling", rejects},
		{policy + `"failover_rules":[{"from":{"service":"@"},"to":[{"port":"main"}]}]}`, "billing", "biling", rejects},
		{policy + `"peer_failover":{"peers":["@"]}}`, "europe", "eurpoe", warns},
		{policy + `"ext_authz":{"service":"@"}}`, "billing", "biling", rejects},
		{policy + `"ext_authz":{"service":"billing","port":"@"}}`, "main", "mian", rejects},
		{policy + `"ext_authz":{"service":"billing","ports":["@"]}}`, "main", "mian", rejects},
		{limiter + `"service":"@"}}`, "billing", "biling", rejects},
		{limiter + `"service":"billing","ports":["@"]}}`, "main", "mian", rejects},
		{policy + `"filters":[{"name":"f","ports":["@"]}]}`, "main", "mian", rejects},

		{`route {"name":"@","rules":[{}]}`, "ledger", "leger", warns},
		{route + `"override_from":["@"],"rules":[{}]}`, "web", "wbe", warns},
		{route + `"rules":[{"match":{"sources":["@"]}}]}`, "web", "wbe", warns},
		{route + `"rules":[{"match":{"sources":["@/*"]}}]}`, "shop", "shpo", warns},
		{route + `"rules":[{"ports":["@"]}]}`, "main", "mian", rejects},
		{route + `"rules":[{"to":[{"service":"@"}]}]}`, "billing", "biling", rejects},
		{route + `"rules":[{"to":[{"port":"@"}]}]}`, "main", "mian", rejects},
		{route + `"rules":[{"to":[{"service":"billing","subset":"@"}]}]}`, "canary", "canry", rejects},
		{route + `"rules":[{"mirror":{"service":"@"}}]}`, "billing", "biling", rejects},
		{rollout + `"name":"@"}`, "ledger", "leger", warns},
		{rollout + `"name":"billing","except":["@"]}`, "legacy", "legcy", rejects},

		{site + `"service":"@"}]}`, "billing", "biling", warns},
		{site + `"service":"@:web"}]}`, "europe", "eurpoe", warns},
		{site + `"service":"billing","port":"@"}]}`, "metrics", "9104", warns},
		{site + `"rules":[{"to":[{"service":"billing","port":"@"}]}]}]}`, "main", "mian", warns},
		{site + `"service":"billing","rules":[{"mirror":{"service":"@"}}]}]}`, "ledger", "leger", warns},
		{site + `"service":"billing","access":[{"jwt":{"provider":"@","audiences":["a"]}}]}]}`, "okta", "otka", rejects},

		{`adoption {"name":"@","stage":"seen"}`, "billing", "biling", warns},
		{adoption + `"open_ports":["@"]}`, "metrics", "metric", warns},
		{adoption + `"open_ports":["@"]}`, "metrics", "9104", warns},
		{adoption + `"gateways":["@"]}`, "edge", "egde", warns},
		{address + `"node":"@"}]}`, "vm-1", "vm1", warns},
		{address + `"node":"vm-1","instance":"@"}]}`, "billing", "biling", warns},
		{address + `"node":"vm-1","port":"@"}]}`, "main", "mian", warns},

		{access + `"kinds":["service"],"namespace":"@","name":"*"}]}`, "shop", "shpo", warns},
		{access + `"kinds":["service"],"namespace":"default","name":"@"}]}`, "billing", "biling", warns},
		{access + `"kinds":["node"],"name":"@"}]}`, "vm-1", "vm1", warns},
		{`role {"name":"r","policies":["@"]}`, "sharing", "shring", rejects},
		{joinRule + `"services":["@"]}`, "billing", "biling", warns},
		{joinRule + `"namespace":"@","services":["*"]}`, "shop", "shpo", warns},
	}
}

// newNamedMesh returns a mesh that has the right names of referenceRows.
func newNamedMesh(t *testing.T) *tenants {
	t.Helper()

	const ports = `"ports":[{"name":"main","default":true},{"name":"metrics"}]}`

	m := newTenants(t)
	m.apply("admin",
		`namespace {"name":"shop"}`, `service {"namespace":"shop","name":"cart"}`, `service {"name":"web"}`,
		`service {"name":"billing",`+ports, `service {"name":"ledger",`+ports,
		`service_policy {"name":"billing","subsets":{"canary":{"version":"v2"}},"roles":[{"name":"primary"}]}`,
		`route {"name":"billing","rules":[{"name":"legacy"}]}`,
		`node {"name":"vm-1","services":["*"]}`, `peer {"name":"europe"}`, `label {"name":"pci","services":["web"]}`,
		`jwt_provider {"name":"okta","issuer":"https://a.test","jwks_url":"https://a.test/keys"}`,
		`gateway {"name":"edge","listeners":[{"name":"l","port":80,"protocol":"http"}],"sites":[{"name":"s","hosts":["a.test"],"service":"billing"}]}`,
	)
	m.runBilling("primary")

	return m
}

func (m *tenants) runBilling(role string) {
	m.t.Helper()

	instance := catalog.Instance{
		Namespace: "default", Service: "billing", ID: "billing", Node: "vm-1", MeshAddress: "10.0.0.9:7443",
		Ports: []catalog.InstancePort{{Name: "main", Port: 80}, {Name: "metrics", Port: 9104}},
		Meta:  map[string]string{catalog.MetaRole: role, "version": "v1"},
	}
	m.update(m.t, func(tx *state.Tx) error { return state.Instances.Put(tx, instance.Key(), instance) })
}

func (m *tenants) dangling(who string) (found client.DanglingReferences) {
	m.t.Helper()
	m.as(m.t, m.tokens[who], http.MethodGet, danglingPath, "", http.StatusOK, &found)

	return found
}

func (m *tenants) warnings(who string, resources ...string) []string {
	m.t.Helper()

	var result client.Result
	body := "{" + manifestOf(resources) + "}"
	m.as(m.t, m.tokens[who], http.MethodPost, "/v1/apply", body, http.StatusOK, &result)

	return result.Warnings
}

func TestEveryReferenceSuggestsTheNearestName(t *testing.T) {
	t.Parallel()
	m := newNamedMesh(t)

	for _, row := range referenceRows() {
		dryRun := func(name string) (int, string) {
			resource := strings.ReplaceAll(row.resource, "@", name)
			return call(t, http.MethodPost, m.url+"/v1/apply", m.token, `{"dry_run":true,`+manifestOf([]string{resource})+`}`)
		}
		hint := "did you mean " + row.right + "?"

		if status, body := dryRun(row.right); status != http.StatusOK || strings.Contains(body, "did you mean") {
			t.Errorf("%s with %s: got %d %s", row.resource, row.right, status, body)
			continue
		}
		if status, body := dryRun(row.typo); (status != http.StatusOK) != row.rejected || !strings.Contains(body, hint) {
			t.Errorf("%s with %s: got %d %s", row.resource, row.typo, status, body)
			continue
		}
		if row.rejected {
			continue
		}

		stored := newNamedMesh(t)
		applied := stored.apply("admin", strings.ReplaceAll(row.resource, "@", row.typo))

		found := stored.dangling("admin").References
		if strings.Count(applied, hint) != 1 || len(found) != 1 || found[0].Nearest != row.right || found[0].Pending {
			t.Errorf("%s with %s: apply returned %s, and the list is %+v", row.resource, row.typo, applied, found)
		}
		if alerts := explain.ReferenceAlerts(stored.state.Snapshot()); len(alerts) > 0 {
			t.Errorf("%s with %s raises %v", row.resource, row.typo, alerts)
		}
	}
}

func TestEveryKindHasReferenceRows(t *testing.T) {
	t.Parallel()

	covered := []client.Kind{
		client.KindNamespace, client.KindJWTProvider, client.KindSet, client.KindFederation, // they name nothing else
		client.KindInstance, // see TestDanglingReferencesInServiceFiles
	}
	for _, row := range referenceRows() {
		kind, _, _ := strings.Cut(row.resource, " ")
		covered = append(covered, client.Kind(kind))
	}

	for _, kind := range client.Kinds() {
		if !slices.Contains(covered, kind) {
			t.Errorf("add the references of %s to dangling.Checker.Check and referenceRows, or list it here if it has none", kind)
		}
	}
}

func TestDanglingReferencesInServiceFiles(t *testing.T) {
	t.Parallel()
	m := newNamedMesh(t)
	m.runBilling("primry")
	m.fleet.unknown = map[catalog.Name][]catalog.Name{{Namespace: "default", Name: "web"}: {{Namespace: "default", Name: "biling"}}}

	want := []client.DanglingReference{
		{Kind: client.KindService, Name: "web", Nearest: "billing", Problem: "upstreams: service biling is not registered yet; did you mean billing?"},
		{Kind: client.KindInstance, Name: "billing/vm-1/billing", Nearest: "primary", Problem: `role: service billing has no role "primry"; did you mean primary?`},
	}
	if diff := cmp.Diff(want, m.dangling("admin").References); diff != "" {
		t.Error(diff)
	}
	if found := m.dangling("a").References; len(found) > 0 {
		t.Errorf("another team sees %v", found)
	}
}

func TestOrdinaryOrderIsNotAMistake(t *testing.T) {
	t.Parallel()
	m := newNamedMesh(t)

	quiet := m.warnings("admin",
		`label {"name":"l","services":["new/api","shop/*"]}`,
		`node {"name":"n","services":["new/api","later","web","wex","web2"]}`,
		`adoption {"namespace":"new","name":"api","stage":"seen","open_ports":["admin"]}`,
		`service {"namespace":"new","name":"api","ports":[{"name":"admin"}]}`,
		`namespace {"name":"new"}`,
	)
	if len(quiet) > 0 {
		t.Errorf("wildcards, permissions and names in the same apply: got %q", quiet)
	}

	early := `adoption {"namespace":"shop","name":"api","stage":"seen","open_ports":["admin"],"addresses":[{"address":"10.0.0.2:80","node":"vm-2"}]}`
	want := []string{
		"adoption shop/api: name: service shop/api is not registered yet",
		"adoption shop/api: addresses[0].node: node vm-2 does not exist yet",
	}
	if diff := cmp.Diff(want, m.warnings("admin", early)); diff != "" {
		t.Error(diff)
	}
	if again := m.warnings("admin", early); len(again) > 0 {
		t.Errorf("reapplying repeats %q", again)
	}
	if found := m.dangling("admin").References; len(found) != 2 || !found[0].Pending {
		t.Errorf("got %+v, want two pending references", found)
	}

	m.apply("admin", `service {"namespace":"shop","name":"api","ports":[{"name":"main"}]}`)
	if again := m.warnings("admin", early); len(again) != 1 || !strings.Contains(again[0], `no port "admin"`) {
		t.Errorf("once the service lacks the port: got %q", again)
	}
}

func TestDanglingReferencesRevealNothing(t *testing.T) {
	t.Parallel()

	seenByTeam := func(m *tenants) []string {
		warnings := m.warnings("a",
			`service {"namespace":"a","name":"api","ports":[{"name":"main"}]}`,
			`label {"name":"a-l","services":["billing","biling","a/cart"]}`,
			`intention {"source":"web","destination":"a/api","action":"allow"}`,
			`export {"namespace":"a","name":"api","to":["europe","eurpoe"]}`,
			`route {"namespace":"a","name":"api","rules":[{"match":{"sources":["shop/*","shpo/*"]}}]}`,
			`gateway {"namespace":"a","name":"g","listeners":[{"name":"l","port":80,"protocol":"http"}],
				"sites":[{"name":"s","hosts":["a.test"],"service":"billing","port":"9104"}]}`,
		)
		rejected := manifestOf([]string{`intention {"source":"shpo/*","destination":"a/api","action":"allow"}`})
		response := m.send("a", http.MethodPost, "/v1/apply", "{"+rejected+"}", http.StatusNotFound)
		response, _, _ = strings.Cut(response, "request_id")

		return append(warnings, fmt.Sprint(m.dangling("a")), response)
	}

	without := seenByTeam(newTenants(t))
	if diff := cmp.Diff(without, seenByTeam(newNamedMesh(t))); diff != "" {
		t.Errorf("unreadable names make a difference:\n%s", diff)
	}
	if !strings.Contains(without[0], "a/cart is not registered yet") {
		t.Errorf("got %q, want a warning about the team's own service", without)
	}
}

func TestDanglingReferencesAreBounded(t *testing.T) {
	t.Parallel()
	m := newTenants(t)

	// No index narrows down the names that the same request creates.
	var specs []string
	for i := range 1000 {
		specs = append(specs, fmt.Sprintf(`service {"name":"web%d"}`, i))
	}
	for i := range 300 {
		specs = append(specs, fmt.Sprintf(`intention {"source":"wbe%d","destination":"web0","action":"allow"}`, i))
	}

	warnings := m.warnings("admin", specs...)
	if hints := strings.Count(fmt.Sprint(warnings), "did you mean"); len(warnings) != 300 || hints < 200 || hints > 250 {
		t.Errorf("got %d warnings with %d suggestions, want 300 with 200 to 250", len(warnings), hints)
	}
	if found := m.dangling("admin"); len(found.References) != 200 || found.Omitted != 100 {
		t.Errorf("got %d references and %d omitted, want 200 and 100", len(found.References), found.Omitted)
	}
}

func TestDanglingRelatedNamesAreNotTypos(t *testing.T) {
	t.Parallel()
	m := newTenants(t)
	m.apply("admin", `service {"name":"orders"}`, `service {"name":"billing-db"}`,
		`namespace {"name":"shop"}`, `service {"namespace":"shop","name":"orders-ui"}`)

	want := map[string]string{
		"orders-db":  "orders, pending true",
		"billing-ui": "billing-db, pending true",
		"billing-bd": "billing-db, pending false",
		"ordars":     "orders, pending false",
		"orderss":    "orders, pending false",
		"orders-ui":  "shop/orders-ui, pending false",
	}
	for name := range want {
		m.apply("admin", fmt.Sprintf(`label {"name":%q,"services":[%[1]q]}`, name))
	}

	got := map[string]string{}
	for _, reference := range m.dangling("admin").References {
		got[reference.Name] = fmt.Sprint(reference.Nearest, ", pending ", reference.Pending)
	}

	if diff := cmp.Diff(want, got); diff != "" {
		t.Error(diff)
	}
}
