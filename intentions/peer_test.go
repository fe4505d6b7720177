package intentions_test

import (
	"testing"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/intentions"
)

func TestPeersReachOnlyWhatIsExported(t *testing.T) {
	t.Parallel()
	const home, far = "a.example.com", "b.example.com"
	api, open := catalog.Name{Namespace: "default", Name: "api"}, intentions.Peer{TrustDomain: far, Exported: true}
	for _, row := range []struct {
		allow, deny string
		peer        intentions.Peer
		caller      string
		want        bool
	}{
		{"b:web", "b:*", open, far, true},
		{"b:default/*", "web", open, far, true},
		{"b:*", "b:web", open, far, false},
		{"b:web", "spiffe://" + far + "/ns/default/svc/web", open, far, false},
		{"*", "other", open, far, false},
		{"b:*", "other", open, home, false},
		{"b:*", "other", intentions.Peer{}, home, false},
		{"c:*", "other", open, far, false},
		{"b:web", "other", intentions.Peer{TrustDomain: far}, far, false},
		{"spiffe://" + far + "/*", "other", intentions.Peer{TrustDomain: far}, far, false},
	} {
		p, err := intentions.Facts{Peers: map[string]intentions.Peer{"b": row.peer}}.Compile(home, api, []intentions.Intention{
			{Source: row.allow, Destination: "api", Action: intentions.Allow}, {Source: row.deny, Destination: "api", Action: intentions.Deny},
		})
		if got := p.Decide(intentions.Request{Source: spiffe.Service(row.caller, "default", "web"), Destination: api}); err != nil || got.Allowed != row.want {
			t.Errorf("%+v: %+v, %v", row, got, err)
		}
		if told := (peers.Service{Callers: p.Callers(row.caller)}); told.MayAllow(catalog.Name{Namespace: "default", Name: "web"}) != row.want {
			t.Errorf("%+v: the peer is told %v", row, told.Callers)
		}
		if key, _ := intentions.ParseKey(row.allow, "api"); key.SourceString() != row.allow {
			t.Errorf("%s is written back as %s", row.allow, key.SourceString())
		}
	}
}
