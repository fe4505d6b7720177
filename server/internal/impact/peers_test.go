package impact_test

import (
	"errors"
	"testing"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/tests/testutil/check"
)

const peerDomain = "b.test"

// pair adds the peer mesh b, which exports shop/cart to all callers.
func (m *mesh) pair() {
	m.write(`peer {"name": "b"}`)

	site := state.Site{TrustDomain: peerDomain, Gateways: peers.Gateways{Service: name("mesh-gateway")}}
	pairing := state.Pairing{Theirs: ca.Hash{1}, Complete: true, Site: site}
	cart := peers.Service{Spec: catalog.Service{Namespace: "shop", Name: "cart"}, Callers: map[string]bool{"*/*": true}}

	_, err := m.state.Update(m.t.Context(), func(tx *state.Tx) error {
		return errors.Join(
			state.Pairings.Put(tx, "b", pairing),
			state.Imports.Put(tx, state.ImportKey{Peer: "b", Service: name("shop/cart")}, cart),
		)
	})
	check.NoError(m.t, err)
}

func TestDeletingAPeerNamesOnlyCallersThatStillWork(t *testing.T) {
	m := newMesh(t)
	m.pair()
	m.write(`export {"name": "api", "to": ["b"]}`, `intention {"source": "b:*", "destination": "api", "action": "allow"}`)
	m.request(spiffe.Service(peerDomain, "default", "batch"), "api", "/")

	want(t, m.effect("delete peer b"), "cuts b:batch → api*the peering with b would end")
	want(t, m.effect("delete export default api"), "cuts b:batch → api*no longer be exported to b")

	m.write("delete export default api")
	want(t, m.effect("delete peer b"))
}

func TestATeamSeesPeerCallsUnderItsOwnName(t *testing.T) {
	const deleteCart = "delete intention shop cart default web"

	m := newMesh(t)
	m.pair()
	m.write(
		`service_policy {"namespace": "shop", "name": "cart", "peer_failover": {"peers": ["b"]}}`,
		`intention {"source": "web", "destination": "shop/cart", "action": "allow"}`,
		`policy {"name": "shop", "rules": [{"kinds": ["service", "intention"], "namespace": "shop", "name": "*", "verbs": ["read"]}]}`,
	)

	for _, source := range []string{"web", "cron"} { // cron can only have called b:shop/cart itself
		m.record(flow.Call{Source: identity(source), Destination: spiffe.Service(peerDomain, "shop", "cart"), Port: "default", Method: "GET", Path: "/a"})
	}

	want(t, m.effect(deleteCart), "may cut web → b:shop/cart (last GET /a")

	m.who = acl.Identity{Subject: acl.Bearer, Rights: m.state.Snapshot().Access().Rights([]string{"shop"}, nil)}
	want(t, m.effect(deleteCart), "may cut web → shop/cart (last request")
}
