package api_test

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/server/client"
)

const alignPath = "/v1/intentions/align"

func callOf(source, destination, action string) string {
	return fmt.Sprintf(`intention {"source":%q,"destination":%q,"action":%q}`, source, destination, action)
}

func readOnly(source, destination string) string {
	return fmt.Sprintf(`intention {"source":%q,"destination":%q,"rules":[{"action":"allow","methods":["GET"]}]}`, source, destination)
}

// newDatacenter returns a mesh as the importer leaves it.
func newDatacenter(t *testing.T) *tenants {
	t.Helper()

	m := newTenants(t)
	m.apply("admin", `service {"name":"api"}`, `service {"name":"web"}`, `service {"name":"batch"}`, `service {"namespace":"a","name":"db"}`,
		`peer {"name":"dc2","datacenter":true}`, `peer {"name":"partner"}`, `export {"name":"*","to":["dc2","partner"]}`)

	warnings := m.warnings("admin", callOf("*", "api", "allow"), callOf("dc2:*", "api", "allow"), callOf("partner:web", "web", "allow"),
		callOf("web", "a/db", "deny"), callOf("dc2:web", "a/db", "deny"))
	if len(warnings) > 0 || len(m.dangling("admin").References) > 0 {
		t.Fatalf("aligned intentions cause findings: %q, %v", warnings, m.dangling("admin"))
	}

	return m
}

func (m *tenants) differences(who string) (found client.IntentionDifferences) {
	m.t.Helper()
	m.as(m.t, m.tokens[who], http.MethodGet, "/v1/intentions/differences", "", http.StatusOK, &found)

	return found
}

func TestDatacenterDifferences(t *testing.T) {
	t.Parallel()
	m := newDatacenter(t)

	want := []string{
		"batch → api is restricted, but dc2:batch → api is allowed (to protect dc2's own services, make the same change in that mesh); " +
			"to copy the local decision: meshctl intention align dc2:batch api",
		"api → web is allowed, but dc2:api → web is denied; to copy the local decision: meshctl intention align dc2:api web",
	}
	if diff := cmp.Diff(want, m.warnings("admin", callOf("api", "web", "allow"), readOnly("batch", "api"))); diff != "" {
		t.Error(diff)
	}
	if got := m.warnings("admin", readOnly("web", "api"), readOnly("dc2:web", "api")); len(got) > 0 {
		t.Errorf("writing both sides: %q", got)
	}
	if got := m.warnings("admin", callOf("api", "api", "deny")); len(got) > 0 {
		t.Errorf("a deny that extends to the datacenter: %q", got)
	}

	m.as(t, m.tokens["admin"], http.MethodPost, alignPath, `{"source":"dc2:*","destination":"*","dry_run":true}`, http.StatusOK, nil)
	m.as(t, m.tokens["admin"], http.MethodPost, alignPath, `{"source":"partner:*","destination":"*"}`, http.StatusBadRequest, nil)

	found := m.differences("admin").Differences
	if len(found) != 2 || found[0].Text != want[0] || !found[0].Open || found[1].Open {
		t.Fatalf("got %v, want %q", found, want)
	}

	for _, d := range found {
		m.as(t, m.tokens["admin"], http.MethodPost, alignPath, fmt.Sprintf(`{"source":%q,"destination":%q}`, d.Source, d.Destination), http.StatusOK, nil)
	}
	if left := m.differences("admin").Differences; len(left) > 0 {
		t.Errorf("after aligning: %v", left)
	}

	deleted := m.as(t, m.tokens["admin"], http.MethodDelete, "/v1/intentions/default/web/default/api", "", http.StatusOK, nil)
	if !strings.Contains(deleted, "meshctl intention align dc2:api web") {
		t.Errorf("deleting only the local allow: %s", deleted)
	}
}

func TestWarningsAboutOneDestination(t *testing.T) {
	t.Parallel()
	m := newDatacenter(t)

	if got := m.warnings("admin", callOf("*", "*", "allow")); len(got) != 1 {
		t.Errorf("a wildcard destination: %q", got)
	}
	if got := m.warnings("admin", callOf("batch", "web", "deny"), callOf("dc2:batch", "web", "deny")); len(got) > 0 {
		t.Errorf("an older, wider difference is repeated: %q", got)
	}

	m.apply("admin", callOf("dc2:*", "*", "allow"))
	if got := m.warnings("admin", readOnly("api", "web")); len(got) != 1 || !strings.Contains(got[0], "dc2:api → web is allowed") {
		t.Errorf("a restriction that the peer's wildcard doesn't have: %q", got)
	}
}

func TestDatacenterDifferencesAreScoped(t *testing.T) {
	t.Parallel()
	m := newDatacenter(t)
	m.apply("admin", readOnly("batch", "api"), callOf("batch", "a/db", "allow"))

	if got := m.warnings("admin", `export {"namespace":"a","name":"db","to":["dc2"]}`); len(got) != 1 {
		t.Errorf("an export that exposes a difference: %q", got)
	}
	if found := m.differences("a").Differences; len(found) != 1 || found[0].Destination != "a/db" {
		t.Errorf("the team sees %v", found)
	}

	m.as(t, m.tokens["a"], http.MethodPost, alignPath, `{"source":"dc2:batch","destination":"api"}`, http.StatusForbidden, nil)
	m.as(t, m.tokens["a"], http.MethodPost, alignPath, `{"source":"dc2:batch","destination":"a/db"}`, http.StatusOK, nil)
}

func TestNamespaceExportNeedsTheWholeNamespace(t *testing.T) {
	t.Parallel()
	m := newDatacenter(t)
	m.policy(t, "prefix", rule("export,intention", "default", "api*", "write"))
	m.tokens["prefix"] = m.grant(t, "prefix", "prefix")

	m.apply("prefix", `export {"name":"api","list_to":["dc2"]}`)
	m.apply("a", `export {"namespace":"a","name":"*","list_to":["dc2"]}`)

	for _, who := range []string{"prefix", "a"} {
		for _, export := range []string{`export {"name":"*","list_to":["dc2"]}`, `export {"name":"web","list_to":["dc2"]}`} {
			m.send(who, http.MethodPost, "/v1/apply", "{"+manifestOf([]string{export})+"}", http.StatusForbidden)
		}

		m.send(who, http.MethodDelete, "/v1/exports/default/*", "", http.StatusForbidden)
		m.send(who, http.MethodPost, alignPath, `{"source":"dc2:*","destination":"default/*"}`, http.StatusForbidden)
	}
}

func TestDatacenterDifferencesAreBounded(t *testing.T) {
	t.Parallel()
	m := newDatacenter(t)

	var restricted []string
	for i := range 80 {
		restricted = append(restricted, readOnly(fmt.Sprintf("job%d", i), "api"))
	}

	warnings := strings.Join(m.warnings("admin", restricted...), "\n")
	if strings.Count(warnings, "intention align") != 10 || !strings.Contains(warnings, "70 more") {
		t.Errorf("warnings: %s", warnings)
	}
	if found := m.differences("admin"); len(found.Differences) != 50 || found.Omitted != 30 {
		t.Errorf("got %d differences and %d omitted", len(found.Differences), found.Omitted)
	}
}
