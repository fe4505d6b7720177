package api_test

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/tests/testutil/check"
)

func (m *tenants) applicable(who, query string) (found client.ApplicableIntentions) {
	m.t.Helper()
	m.as(m.t, m.tokens[who], http.MethodGet, "/v1/intentions/applicable?"+query, "", http.StatusOK, &found)

	return found
}

func (m *tenants) wantApplicable(who, query string, want ...string) {
	m.t.Helper()

	var got []string
	for _, i := range m.applicable(who, query).Items {
		got = append(got, strings.TrimSpace(fmt.Sprintf("%s: %s %s", i.Name, i.State, i.Note)))
	}

	if diff := cmp.Diff(want, got); diff != "" {
		m.t.Errorf("%s (-want +got):\n%s", query, diff)
	}
}

func newLayeredIntentions(t *testing.T) *tenants {
	t.Helper()

	m := newTenants(t)
	m.apply("admin", `label {"name":"pci","services":["pay","web"]}`, `label {"name":"quarantine","services":["pay"]}`,
		callOf("web", "api", "deny"), callOf("label:pci", "api", "allow"), callOf("label:quarantine", "api", "deny"),
		callOf("batch", "default/*", "allow"), callOf("web", "default/*", "allow"), callOf("a/*", "*", "allow"), callOf("web", "a/db", "allow"),
		`intention {"source":"cron","destination":"api","action":"allow","mode":"observe"}`)

	return m
}

func TestApplicableIntentions(t *testing.T) {
	t.Parallel()
	m := newLayeredIntentions(t)

	m.wantApplicable("admin", "destination=api",
		"web → api: active",
		"cron → api: observed",
		"label:quarantine → api: active the label has pay",
		"label:pci → api: overridden overridden; the label has pay, web",
		"batch → default/*: active",
		"web → default/*: overridden overridden by web → api",
		"a/* → *: active")
	m.wantApplicable("admin", "source=web",
		"web → api: active",
		"web → a/db: active",
		"label:pci → api: overridden overridden by web → api; the label has pay, web",
		"web → default/*: active")
	m.wantApplicable("admin", "source=a/job&destination=api", "a/* → *: active")
	m.wantApplicable("admin", "destination=a/*", "web → a/db: active", "a/* → *: active")
	m.wantApplicable("admin", "source=nobody")

	for _, query := range []string{"dst=api", "destination=label:pci", "source=a/b/c"} {
		m.do(t, http.MethodGet, "/v1/intentions/applicable?"+query, "", http.StatusBadRequest, nil)
	}

	// Terraform and Ansible manage every row of this list.
	var managed client.List
	m.do(t, http.MethodGet, "/v1/intentions?namespace=a&prefix=db", "", http.StatusOK, &managed)

	if len(managed.Items) != 1 {
		t.Errorf("the plain list has %d rows, want only web → a/db", len(managed.Items))
	}

	m.do(t, http.MethodPut, "/v1/namespaces/default", openNamespace("default"), http.StatusOK, nil)

	if notes := m.applicable("admin", "destination=api").Notes; len(notes) != 1 || !strings.Contains(notes[0], "observe mode") {
		t.Errorf("the notes don't mention observe mode: %q", notes)
	}
}

func TestFirstApplicableIntentionDecides(t *testing.T) {
	t.Parallel()
	m := newLayeredIntentions(t)

	for _, source := range []string{"web", "pay", "batch", "cron", "a/job", "nobody"} {
		for _, destination := range []string{"api", "other", "a/db"} {
			var access client.Access
			m.do(t, http.MethodPost, "/v1/intentions/check", fmt.Sprintf(`{"source":%q,"destination":%q}`, source, destination), http.StatusOK, &access)

			items := m.applicable("admin", "source="+source+"&destination="+destination).Items
			first := slices.IndexFunc(items, func(i client.ApplicableIntention) bool { return i.State != client.IntentionObserved })
			allowed := first >= 0 && items[first].State == client.IntentionActive && strings.Contains(string(items[first].Spec), `"allow"`)

			if allowed != access.Allowed {
				t.Errorf("%s → %s: allowed is %v, but the list is %+v", source, destination, access.Allowed, items)
			}
		}
	}
}

func TestApplicableIntentionsAreScoped(t *testing.T) {
	t.Parallel()
	m := newTenants(t)
	m.apply("admin", callOf("web", "a/db", "allow"), callOf("web", "api", "allow"))

	if m.applicable("a", "destination=a/db").Incomplete {
		t.Error("the list is incomplete although the token may read all of it")
	}

	for _, destination := range []string{"api", "unused"} {
		if found := m.applicable("a", "destination="+destination); !found.Incomplete || len(found.Items) > 0 {
			t.Errorf("another team's service %s: %+v", destination, found)
		}
	}

	m.apply("admin", callOf("batch", "*", "allow"))
	m.wantApplicable("a", "destination=a/db", "web → a/db: active")

	if found := m.applicable("a", "destination=a/db"); !found.Incomplete || len(found.Notes) != 1 {
		t.Errorf("the list hides a wildcard without saying so: %+v", found)
	}
}

func TestApplicableIntentionsOfPeers(t *testing.T) {
	t.Parallel()
	m := newTenants(t)
	m.apply("admin", `service {"name":"api"}`, `peer {"name":"dc2","datacenter":true}`, `peer {"name":"partner"}`, `peer {"name":"invited"}`,
		`export {"name":"api","to":["dc2"]}`)

	for _, peer := range []string{"dc2", "partner"} {
		site := state.Site{TrustDomain: peer + ".example"}
		site.Gateways.Service = catalog.Name{Namespace: "default", Name: "mesh-gateway"}

		m.update(t, func(tx *state.Tx) error {
			return state.Pairings.Put(tx, peer, state.Pairing{Theirs: ca.Hash{1}, Site: site})
		})
	}

	m.apply("admin", callOf("web", "api", "deny"), callOf("dc2:*", "*", "allow"), callOf("partner:web", "api", "allow"),
		callOf("invited:web", "api", "allow"))

	const (
		extended = "web → api: active also denies its source in datacenter dc2"
		partner  = "partner:web → api: inactive has no effect, because the destination is not exported to the source's mesh"
	)

	m.wantApplicable("admin", "destination=api",
		extended, "invited:web → api: inactive has no effect, because the source's mesh is not paired", partner, "dc2:* → *: active")
	m.wantApplicable("admin", "source=dc2:web", extended, "dc2:* → *: active")
	m.wantApplicable("admin", "source=dc2:web&destination=api", extended, "dc2:* → *: overridden overridden by web → api")
	m.wantApplicable("admin", "source=spiffe://partner.example/ns/default/svc/web", partner)
}

func TestApplicableIntentionOfDeletedNamespace(t *testing.T) {
	t.Parallel()
	m := newTenants(t)
	m.apply("admin", `namespace {"name":"old"}`, callOf("old/web", "api", "allow"))
	check.Must(m.client(t).Delete(t.Context(), client.Ref{Kind: client.KindNamespace, Parts: []string{"old"}}, client.AnyRevision))

	m.wantApplicable("admin", "destination=api", "old/web → api: inactive has no effect; refers to a deleted resource")
	m.wantApplicable("admin", "source=old/web")
}
