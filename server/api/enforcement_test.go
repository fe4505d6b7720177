package api_test

import (
	"net/http"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

func (m *tenants) enforcement(who, query string, status int) (found client.Enforcement) {
	m.t.Helper()

	var into any
	if status == http.StatusOK {
		into = &found
	}
	m.as(m.t, m.tokens[who], http.MethodGet, "/v1/intentions/enforcement?revision=1&"+query, "", status, into)

	return found
}

func TestEnforcementNamesUnconfirmedHosts(t *testing.T) {
	t.Parallel()
	m := newDatacenter(t)
	m.fleet.rollout = client.Rollout{Pending: []string{"vm-secret"}}

	want := client.Enforcement{Unconfirmed: []string{"node vm-secret"}}
	if diff := cmp.Diff(want, m.enforcement("admin", "source=web&destination=a/db", http.StatusOK)); diff != "" {
		t.Error(diff)
	}

	if got := m.enforcement("a", "source=web&destination=a/db", http.StatusOK); got.Done || strings.Contains(got.Unconfirmed[0], "vm-secret") {
		t.Errorf("a team that can't read nodes got %+v", got)
	}
	m.enforcement("a", "source=web&destination=api", http.StatusForbidden)
	m.enforcement("admin", "source=web", http.StatusBadRequest)

	// The proxies of a host whose certificates have expired keep the change from being done, but they aren't pending.
	m.fleet.rollout = client.Rollout{}
	if got := m.enforcement("admin", "source=web&destination=a/db", http.StatusOK); !got.Done {
		t.Errorf("without pending hosts: %+v", got)
	}
}

func TestDenyCoversDatacenters(t *testing.T) {
	t.Parallel()
	m := newDatacenter(t)
	m.update(t, func(tx *state.Tx) error {
		site := state.Site{TrustDomain: "dc2.test", Gateways: peers.Gateways{Service: peers.Peer{}.GatewayRef()}}
		return state.Pairings.Put(tx, "dc2", state.Pairing{Theirs: ca.Hash{1}, Site: site})
	})

	check := func() (access client.Access) {
		m.as(t, m.tokens["admin"], http.MethodPost, "/v1/intentions/check", `{"source":"dc2:batch","destination":"api"}`, http.StatusOK, &access)
		return access
	}
	exceptions := func() []client.Exception {
		return m.enforcement("admin", "source=batch&destination=api", http.StatusOK).Exceptions
	}

	level := m.state.Snapshot().FeatureLevel()
	m.apply("admin", callOf("batch", "api", "deny"))

	if got := check(); got.Allowed || got.Intention == nil || got.Intention.Name != "batch → api" || len(exceptions()) > 0 {
		t.Errorf("after the local deny: %+v, with exceptions %v", got, exceptions())
	}
	if got := m.state.Snapshot().FeatureLevel(); got != level {
		t.Errorf("the deny raised the feature level from %d to %d", level, got)
	}

	m.apply("admin", `intention {"source":"dc2:batch","destination":"api","action":"allow","expires":"2999-01-01T00:00:00Z"}`)

	if got := check(); !got.Allowed {
		t.Errorf("with a temporary exception: %+v", got)
	}
	if diff := cmp.Diff([]client.Exception{{Caller: "dc2:batch", Source: "dc2:batch", Destination: "api"}}, exceptions()); diff != "" {
		t.Error(diff)
	}
}
