package peering_test

import (
	"bytes"
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/meshd/meshd/agent/agenttest"
	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/peering"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/tests/testutil/check"
)

// mesh calls its one peer "other".
type mesh struct {
	*peering.Manager
	t       *testing.T
	state   *state.State
	root    *x509.Certificate
	address string
}

func newMesh(t *testing.T, domain string, root *x509.Certificate) *mesh {
	t.Helper()
	log, ctx := slog.New(slog.DiscardHandler), t.Context()
	m := &mesh{t: t, state: state.New(store.NewMemory(), log), root: cmp.Or(root, check.Must(check.Must(agenttest.NewAuthority()).Bundle()).Roots(agenttest.TrustDomain)[0])}
	m.Manager = peering.New(peering.Config{
		State: m.state, Key: ca.GenerateClusterKey(), TrustDomain: domain, Roots: func() ca.Bundle { return check.Must(ca.NewBundle(domain, m.root)) },
		Age: func() time.Duration { return 0 }, Audit: func(client.AuditRecord) {}, Log: log,
		InstanceStatus: func(*state.Snapshot, catalog.InstanceKey) client.InstanceStatus { return client.InstanceStatus{} },
	})
	l := check.Must(tls.Listen("tcp", "127.0.0.1:0", &tls.Config{GetConfigForClient: func(h *tls.ClientHelloInfo) (*tls.Config, error) { return m.TLS(h.ServerName) }}))
	m.address = l.Addr().String()
	var group sync.WaitGroup
	t.Cleanup(group.Wait)
	group.Go(func() { _ = m.state.Run(ctx) })
	group.Go(func() { m.Serve(ctx, l) })
	<-m.state.Ready()
	m.write(func(tx *state.Tx) error {
		return state.Clusters.Put(tx, state.Singleton{}, state.Cluster{TrustDomain: domain, FeatureLevel: 1})
	})
	return m
}

func (m *mesh) write(f func(*state.Tx) error) { check.Must(m.state.Update(m.t.Context(), f)) }

func (m *mesh) token(peer string, ttl catalog.Duration) string {
	return check.Must(m.Token(m.t.Context(), peer, client.PeerTokenRequest{TTL: ttl, Advertise: []string{m.address}}, peering.Issuer{})).Token
}

func (m *mesh) join(token, failure string) {
	m.t.Helper()
	if err := m.Join(m.t.Context(), "other", token); !strings.Contains(fmt.Sprint(err), cmp.Or(failure, "<nil>")) {
		m.t.Fatalf("join: %v, want %q", err, failure)
	}
}

func (m *mesh) imports() int { return len(peering.Imports(m.state.Snapshot(), time.Now())) }

func TestJoin(t *testing.T) {
	t.Parallel()
	a, b := newMesh(t, "a", nil), newMesh(t, "b", nil)
	old := a.token("other", 1)
	b.join(old, "has expired")
	token := a.token("other", 0)
	b.join(old, "a newer token")
	b.join(token[:len(token)-5], ca.ErrJoinTokenTruncated.Error())
	b.join(strings.TrimPrefix(token, "peer."), "invalid peering token")
	a.join(token, "created by this mesh")
	newMesh(t, "a", nil).join(token, "both meshes have the trust domain a")
	newMesh(t, "c", a.root).join(token, "the same root")
	if n := state.Peers.Len(b.state.Snapshot()); n != 0 {
		t.Errorf("failures have left %d peers", n)
	}
	picky := newMesh(t, "c", nil)
	picky.write(func(tx *state.Tx) error {
		return state.Peers.Put(tx, "other", peers.Peer{Name: "other", TrustDomain: "z"})
	})
	picky.join(token, "must have the trust domain z")
	a.write(func(tx *state.Tx) error { return state.Federations.Put(tx, "f", catalog.Federation{Name: "f"}) })
	newMesh(t, "f", nil).join(token, "is already federated")

	b.join(token, "") // no refusal has used it up
	b.join(token, "")
	paired, _ := state.Pairings.Get(b.state.Snapshot(), "other")
	b.write(func(tx *state.Tx) error {
		return state.Pairings.Put(tx, "other", state.Pairing{Key: paired.Value.Key, Own: paired.Value.Own})
	})
	b.join(token, "") // as if the last answer had been lost
	newMesh(t, "c", nil).join(token, "already used")
	newMesh(t, "b", nil).join(a.token("second", 0), "under another name")

	picky.write(func(tx *state.Tx) error {
		rec, _ := state.Pairings.Get(tx, "other")
		rec.Value.Theirs, rec.Value.Site = paired.Value.Theirs, paired.Value.Site
		return state.Pairings.Put(tx, "other", rec.Value)
	})
	if picky.Say(t.Context(), "other") == nil {
		t.Error("a mesh with another key gets a stream")
	}
}

func TestNewcomerInheritsNothing(t *testing.T) {
	t.Parallel()
	a, b, c := newMesh(t, "a", nil), newMesh(t, "b", nil), newMesh(t, "c", nil)
	b.join(a.token("first", 0), "")
	token := a.token("other", 0)
	newMesh(t, "c", b.root).join(token, "same root as another peer")
	left := intentions.Intention{Source: "spiffe://c/*", Destination: "api", Action: intentions.Allow}
	a.write(func(tx *state.Tx) error { return state.Intentions.Put(tx, check.Must(left.Key()), left) })
	c.join(token, `apply peer "other" { trust_domain = "c" } in a`)
	a.write(func(tx *state.Tx) error {
		return state.Peers.Put(tx, "other", peers.Peer{Name: "other", TrustDomain: "c"})
	})
	c.join(token, "")
}

func TestAdvertiseIsLost(t *testing.T) {
	t.Parallel()
	a, b := newMesh(t, "a", nil), newMesh(t, "b", nil)
	token := a.token("other", 0)
	a.write(func(tx *state.Tx) error { return state.Peers.Put(tx, "other", peers.Peer{Name: "other"}) })
	b.join(token, "")
	go func() { _ = b.Lead(t.Context()) }()
	late := time.After(check.Timeout)
	for s := b.state.Snapshot(); peering.Status(s, "other", time.Now()).State != peers.Connected; s = b.state.Snapshot() {
		select {
		case <-b.state.Changed(s):
		case <-late:
			t.Fatal("the addresses of the token are not tried")
		}
	}
}

func TestConnectionsOfAPeerAreBounded(t *testing.T) {
	t.Parallel()
	a, b := newMesh(t, "a", nil), newMesh(t, "b", nil)
	b.join(a.token("other", 0), "")
	ended := make(chan error, 5)
	for range cap(ended) {
		go func() { ended <- b.Linger(t.Context(), "other") }()
	}
	if err := <-ended; !strings.Contains(fmt.Sprint(err), "too many connections") {
		t.Error(err)
	}
	newMesh(t, "c", nil).join(a.token("second", 0), "")
}

func TestPeersShareTheRoomForRevocations(t *testing.T) {
	t.Parallel()
	a := newMesh(t, "a", nil)
	for name, n := range map[string]int{"b": 2048, "c": 2048, "d": 1} {
		a.write(func(tx *state.Tx) error {
			site := state.Site{TrustDomain: name, Revoked: make(ca.Keys, n), Gateways: peers.Gateways{Service: peers.Peer{}.GatewayRef()}}
			return state.Pairings.Put(tx, name, state.Pairing{Site: site})
		})
	}
	for room, want := range map[int]int{-1: 0, 1000: 1000, 5000: 4097} {
		if keys := a.state.Snapshot().RevokedByPeers(room); len(keys) != want || want > 0 && !slices.Contains(keys, ca.Hash{}.Within("d")) {
			t.Errorf("room for %d: %d keys, want %d with that of d", room, len(keys), want)
		}
	}
}

func service(name, instances string) peering.Frame {
	return peering.Frame{Service: catalog.Name{Namespace: "default", Name: name}, Value: fmt.Appendf(nil, `{"spec":{"name":%q},"instances":[%s]}`, name, instances)}
}

func TestWhatAPeerSays(t *testing.T) {
	t.Parallel()
	a, b := newMesh(t, "a", nil), newMesh(t, "b", nil)
	b.join(a.token("other", 0), "")
	const instance = `{"node":"vm","id":"x","address":"10.0.0.1:7443"}`
	commit, renamed := peering.Frame{Commit: true}, service("x", instance)
	renamed.Service.Name = "y"
	site := func(domain string, root []byte) []peering.Frame {
		return []peering.Frame{{Site: &state.Site{
			TrustDomain: domain, FeatureLevel: catalog.FeatureLevel, Roots: [][]byte{root}, Gateways: peers.Gateways{Service: peers.Peer{}.GatewayRef()},
		}}}
	}
	var many []peering.Frame
	for i := range peers.MaxServices + 1 {
		many = append(many, service(fmt.Sprint("s", i), ""))
	}
	for _, step := range []struct {
		name    string
		frames  []peering.Frame
		refused bool
		imports int
	}{
		{"a catalog that breaks off", many[:200], false, 0},
		{"a whole one", append(many[:200:200], service("api", instance), commit), false, 201},
		{"an update that breaks off", []peering.Frame{{Service: many[0].Service}, many[300], many[301]}, false, 201},
		{"bad services beside a good one", []peering.Frame{
			renamed, service("twice", instance+","+instance), service("nowhere", `{"node":"vm","id":"x"}`), many[300], commit,
		}, false, 202},
		{"too many", append(many, commit), true, 202},
		{"too large", []peering.Frame{service("big", strings.Repeat("{},", 1<<17)+"{}"), commit}, true, 202},
		{"itself", site("b", b.root.Raw), false, 202},
		{"our trust domain", site("a", b.root.Raw), true, 202},
		{"a third one", site("c", b.root.Raw), true, 202},
		{"our root", site("b", a.root.Raw), true, 202},
		{"no root", site("b", []byte("x")), true, 202},
		{"its removal", []peering.Frame{{Removed: true}}, true, 0},
		{"anything after that", nil, true, 0},
	} {
		if err := b.Say(t.Context(), "other", step.frames...); (err != nil) != step.refused || a.imports() != step.imports {
			t.Fatalf("%s: %v, and %d services are known", step.name, err, a.imports())
		}
	}
	go func() { _ = a.Lead(t.Context()) }()
	for s := a.state.Snapshot(); state.Imports.Len(s) > 0; s = a.state.Snapshot() {
		select {
		case <-a.state.Changed(s):
		case <-time.After(check.Timeout):
			t.Fatal("the catalog of a former peer stays")
		}
	}
}

// A site without a feature level is a stand-in for a mesh that runs 0.6.0.
func TestOldPeerIsRefusedUntilItIsUpgraded(t *testing.T) {
	t.Parallel()

	a, b := newMesh(t, "a", nil), newMesh(t, "b", nil)
	b.join(a.token("other", 0), "")

	site := state.Site{TrustDomain: "b", Roots: [][]byte{b.root.Raw}, Gateways: peers.Gateways{Service: peers.Peer{}.GatewayRef()}}
	frames := []peering.Frame{{Site: &site}, service("api", ""), {Commit: true}}
	alerted := func() bool {
		alerts := peering.Alerts(a.state.Snapshot(), time.Now())
		return len(alerts) == 1 && alerts[0].Remedy == catalog.UpgradeAdvice
	}

	if err := b.Say(t.Context(), "other", frames[0]); err == nil || !strings.Contains(err.Error(), catalog.UpgradeAdvice) {
		t.Fatalf("got %v, want a refusal with the upgrade path", err)
	}

	check.Eventually(t, "the alert about the old peer", alerted)

	site.FeatureLevel = catalog.MinFeatureLevel
	check.NoError(t, b.Say(t.Context(), "other", frames...))
	check.Eventually(t, "the alert to resolve", func() bool { return !alerted() && a.imports() == 1 })
}

func FuzzFrame(f *testing.F) {
	f.Add(check.Must(json.Marshal(service("api", `{"node":"vm","id":"x","address":"10.0.0.1:7443","ports":[{"name":"http"}]}`))))
	f.Fuzz(func(t *testing.T, text []byte) {
		frame, _ := peering.ReadFrame(bytes.NewReader(append(binary.BigEndian.AppendUint32(nil, uint32(len(text))), text...)))
		if once, err := peering.Clean(frame.Service, frame.Value); err == nil {
			if twice, err := peering.Clean(frame.Service, once); err != nil || !bytes.Equal(once, twice) {
				t.Errorf("%s is read back as %s, %v", once, twice, err)
			}
		}
	})
}

func TestAGatewayWithoutItsPortIsNoWay(t *testing.T) {
	m := newMesh(t, "a", nil)
	i := catalog.Instance{Namespace: "default", Service: "gw", ID: "gw", Node: "vm", MeshAddress: "10.0.0.1:7443", MeshGateway: &catalog.MeshGateway{}}
	near := peers.Gateways{Service: i.Key().Service, Addresses: []string{"10.0.0.1:7444"}}
	for p, counts := range map[catalog.Problem]bool{{Port: 7444}: true, {Port: 7445}: false, {Peer: "other"}: true, {Peer: "third"}: false, {}: false} {
		p.Code, p.Text = catalog.ProblemPeer, "what the host says"
		status := catalog.NodeStatus{Problems: []catalog.Problem{p}}
		m.write(func(tx *state.Tx) error {
			return cmp.Or(state.Instances.Put(tx, i.Key(), i), state.NodeStatuses.Put(tx, i.Node, status))
		})
		if got := peering.NoLink(m.state.Snapshot(), "other", near); (got == p.Text) != counts {
			t.Errorf("the host reports %+v, and the peer's problem is %q", p, got)
		}
	}
}
