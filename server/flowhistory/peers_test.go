package flowhistory_test

import (
	"testing"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/flowhistory"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/tests/testutil/check"
)

var webAtPeer = spiffe.Service("b.test", "default", "web")

// stateWithPeer is stateWith in a mesh that exports api to the peer b.
func stateWithPeer(t *testing.T, members string) *state.State {
	t.Helper()
	st := stateWith(t, allow)
	key, i := intention(t, members)
	site := state.Site{TrustDomain: webAtPeer.TrustDomain, Gateways: peers.Gateways{Service: catalog.Name{Namespace: "default", Name: "gateway"}}}
	_, err := st.Update(t.Context(), func(tx *state.Tx) error {
		check.NoError(t, state.Clusters.Put(tx, state.Singleton{}, state.Cluster{TrustDomain: trustDomain, FeatureLevel: catalog.FeatureLevel}))
		check.NoError(t, state.Pairings.Put(tx, "b", state.Pairing{Theirs: ca.Hash{1}, Site: site}))
		check.NoError(t, state.Exports.Put(tx, catalog.Name{Namespace: "default", Name: "api"}, peers.Export{Name: "api", To: []string{"b"}}))
		return state.Intentions.Put(tx, key, i)
	})
	check.NoError(t, err)
	return st
}

// TestSuggestForAPeer: a suggestion must replace the pair's intention, however that is spelled.
func TestSuggestForAPeer(t *testing.T) {
	for stored, want := range map[string]string{"b:web": "b:web", "b:*": "b:web", webAtPeer.String(): webAtPeer.String()} {
		st := stateWithPeer(t, allow+`, "source": "`+stored+`"`)
		s, err := flowhistory.New(seenFrom(st, webAtPeer, "GET /a")).Suggest(t.Context(), flowhistory.Reader{}, st.Snapshot(), client.SuggestQuery{})
		if err != nil || len(s.Intentions) != 1 || s.Intentions[0].Source != want {
			t.Errorf("beside %s: %+v, %v; want the source %s", stored, s.Intentions, err, want)
		}
	}
}

// TestPlanWithBothSpellings: they tie, so either one can deny.
func TestPlanWithBothSpellings(t *testing.T) {
	for stored, added := range map[string]string{"b:web": webAtPeer.String(), webAtPeer.String(): "b:web"} {
		st := stateWithPeer(t, `"source": "`+stored+`", "rules": [{"action": "allow", "path": "/a"}]`)
		key, i := intention(t, `"source": "`+added+`", "rules": [{"action": "allow", "path": "/b"}]`)
		change := flowhistory.Change{key: &i}
		impact, err := flowhistory.New(seenFrom(st, webAtPeer, "GET /a", "GET /b denied")).Plan(t.Context(), flowhistory.Reader{}, st.Snapshot(), change, time.Time{})
		if err != nil || len(impact.Breaks) != 1 || len(impact.Opens) != 0 {
			t.Errorf("%s beside %s: %+v, %v; want that it breaks /a and opens nothing", added, stored, impact, err)
		}
	}
}

func TestPlanOfATeamCoversPeerCallsWithoutTheirPaths(t *testing.T) {
	st := stateWithPeer(t, allow+`, "source": "web"`)
	policy := traffic.ServicePolicy{Name: "api", Settings: traffic.Settings{PeerFailover: &traffic.PeerFailover{Peers: []string{"b"}}}}
	check.Must(st.Update(t.Context(), func(tx *state.Tx) error { return state.ServicePolicies.Put(tx, policy.Ref(), policy) }))

	key, _ := intention(t, allow+`, "source": "web"`)
	team := flowhistory.Reader{Call: func(c *flow.Call) bool { return c.Destination.TrustDomain != webAtPeer.TrustDomain }}

	apiAtPeer := spiffe.Service(webAtPeer.TrustDomain, "default", "api")

	memory := flowhistory.New(seenBetween(st, web, apiAtPeer, "GET /a", "GET /b"))
	impact := check.Must(memory.Plan(t.Context(), team, st.Snapshot(), flowhistory.Change{key: nil}, time.Time{}))

	if want := (flow.Call{Source: web, Destination: api}); len(impact.Unsure) != 1 || impact.Unsure[0].Call != want {
		t.Errorf("got the uncertain calls %+v, want only %+v", impact.Unsure, want)
	}
}
