package tenancy_test

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"fmt"
	"log/slog"
	"net"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/registry"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/tests/testutil/check"
)

const (
	trustDomain = "mesh.test"
	// patience only ends a test that would hang.
	patience = 2 * time.Minute
)

// A mesh is a real server with an operator and the tenants that use it.
type mesh struct {
	t        *testing.T
	address  string
	roots    ca.Bundle
	operator *client.Client
	tenants  map[team]*tenant
	fences   int
	// lastSight is the last result of sight, which it decoded from lastText.
	lastText  []byte
	lastSight map[string]any
}

// A tenant is a team's token and its host. The host joins, registers and follows the servers with the
// agent's own packages. It has no proxy, and reports each update as applied.
type tenant struct {
	*client.Client
	team        team
	agent       meshpb.MeshClient
	view        *view.View
	definitions []catalog.Definition
}

// newMesh creates the namespaces of both teams, and gives those in active a token and a host.
func newMesh(t *testing.T, active ...team) *mesh {
	t.Helper()
	listener := check.Must(new(net.ListenConfig).Listen(t.Context(), "tcp", "127.0.0.1:0"))
	config := server.Config{TrustDomain: trustDomain, Name: "s1", Advertise: "127.0.0.1", DataDir: filepath.Join(t.TempDir(), "s"), Listener: listener}
	s := check.Must(server.New(config, slog.New(slog.DiscardHandler)))
	done := make(chan error, 1)
	go func() { done <- s.Run(t.Context()) }()
	select {
	case <-s.Started():
	case err := <-done:
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := <-done; err != nil {
			t.Errorf("server: %v", err)
		}
	})
	m := &mesh{t: t, address: s.Address(), tenants: map[team]*tenant{}}
	m.operator = m.connect(client.Config{Address: "unix://" + s.AdminSocket()})
	m.roots = check.Must(m.operator.Roots(t.Context()))
	m.check(m.apply(m.operator, slices.Concat(teamA.onboarding(), teamB.onboarding())...))
	for _, one := range active {
		token := check.Must(m.operator.CreateToken(t.Context(), client.TokenRequest{Policies: []string{one.namespace()}}))
		m.tenants[one] = &tenant{team: one, Client: m.connect(client.Config{Address: m.address, Roots: m.roots, Token: ca.NewSecret([]byte(token.Secret))})}
		m.join(m.tenants[one])
		m.check(m.register(one, one.definitions()))
	}
	return m
}

func (m *mesh) check(err error) {
	m.t.Helper()
	if err != nil {
		m.t.Fatal(err)
	}
}

func (m *mesh) connect(config client.Config) *client.Client {
	config.Timeout = patience
	c := check.Must(client.New(config))
	m.t.Cleanup(c.CloseIdleConnections)
	return c
}

func request(resources []resource) (req client.ApplyRequest) {
	for _, r := range resources {
		req.Resources = append(req.Resources, client.Resource{Kind: r.Kind, Spec: json.RawMessage(r.spec)})
	}
	return req
}

func (m *mesh) apply(as *client.Client, resources ...resource) error {
	_, err := as.Apply(m.t.Context(), request(resources))
	return err
}

// join admits the tenant's host with a join token of its own, and starts its view.
func (m *mesh) join(n *tenant) {
	ctx, node := m.t.Context(), n.team.host()
	dial := func(config *tls.Config) (*grpc.ClientConn, error) {
		return grpc.NewClient("passthrough:///"+m.address, grpc.WithTransportCredentials(credentials.NewTLS(config)))
	}
	token := check.Must(ca.ParseJoinToken(check.Must(n.JoinToken(ctx, client.JoinTokenRequest{Node: node})).Token))
	key := check.Must(ca.GenerateKey())
	first := check.Must(dial(ca.PinnedConfig(token.Roots, meshpb.ServerName, []string{"h2"})))
	joined := check.Must(meshpb.NewMeshClient(first).Join(ctx, &meshpb.JoinRequest{
		Secret: token.Secret.Reveal(), Csr: check.Must(ca.NewCSR(key)), Node: node, FeatureLevel: catalog.FeatureLevel,
	}))
	m.check(first.Close())
	leaf := check.Must(ca.NewLeaf(check.Must(ca.ParseChain(joined.GetChain())), key))
	identity := ca.ClientConfig(ca.ClientOptions{
		Leaf: func() (*tls.Certificate, error) { return leaf.TLS(), nil }, Bundle: func() ca.Bundle { return m.roots },
		Accept: ca.ExpectKind(trustDomain, spiffe.KindServer), ServerName: meshpb.ServerName, ALPN: []string{"h2"},
	})
	conn := check.Must(dial(identity))
	n.agent = meshpb.NewMeshClient(conn)
	n.view = view.New(view.Config{
		Log: slog.New(slog.DiscardHandler), Servers: func() []string { return []string{m.address} },
		Dial: func(string) (*grpc.ClientConn, error) { return dial(identity) },
		Hello: func() *meshpb.Hello {
			return &meshpb.Hello{Session: node, FeatureLevel: catalog.FeatureLevel, Address: n.team.meshAddress()}
		},
	})
	n.view.Subscribe(n.team.topics())
	var group sync.WaitGroup
	group.Go(func() { _ = n.view.Run(ctx) }) // it returns nil
	group.Go(func() {
		for ctx.Err() == nil {
			changed, seen := n.view.Changed(), n.view.Snapshot()
			n.view.ReportApplied(view.Applied{Proxy: node, Position: seen.Position(), Confirmation: seen.Confirmation()})
			select {
			case <-changed:
			case <-ctx.Done():
			}
		}
	})
	m.t.Cleanup(func() {
		group.Wait()
		m.check(conn.Close())
	})
}

// register replaces what a team's host runs. Refusals are its error.
func (m *mesh) register(one team, definitions []catalog.Definition) error {
	n := m.tenants[one]
	n.definitions = definitions
	var all []*meshpb.Registration
	for _, d := range definitions {
		service, health := source.Service{Definition: d.WithDefaults()}, catalog.InstanceStatus{Health: catalog.HealthPassing}
		all = append(all, check.Must(registry.Registration(service, one.host(), "", one.meshAddress(), health)))
	}
	if refusals := check.Must(n.agent.Register(m.t.Context(), &meshpb.RegisterRequest{Registrations: all})).GetRefusals(); len(refusals) > 0 {
		return fmt.Errorf("refused: %s", refusals[0].GetReason())
	}
	return nil
}

// settled returns the view of team B's host once it has all earlier writes. The fence is a service policy
// because the servers may delay those, together with routes.
func (m *mesh) settled() *view.Snapshot {
	m.t.Helper()
	m.fences++
	fence := teamB.in(client.KindServicePolicy, "fence", fmt.Sprintf(`"timeouts":{"request":"%ds"}`, m.fences))
	m.check(m.apply(m.operator, fence))
	ctx, cancel := context.WithTimeout(m.t.Context(), patience)
	defer cancel()
	for v := m.tenants[teamB].view; ; {
		changed, seen := v.Changed(), v.Snapshot()
		policy, _ := seen.Get(view.Traffic(teamB.service("fence")), "policy")
		_, _, addressed := seen.Directory().Addresses(teamB.service("api"))
		if string(policy) == fence.spec && addressed && !slices.ContainsFunc(teamB.topics(), func(t view.Topic) bool { return !seen.Has(t) }) {
			return seen
		}
		select {
		case <-changed:
		case <-ctx.Done():
			m.t.Fatalf("team B's host has %s instead of %s: %+v", policy, fence.spec, v.Status())
		}
	}
}

// topics returns all that the team's host can come to need, so that its subscriptions never change.
func (t team) topics() []view.Topic {
	all := append(plan.Topics(t.definitions()), view.Egress(), view.Addresses(), view.Listed(), view.Peers(), view.Instances(t.service("api")))
	for _, name := range serviceNames() {
		all = append(all, view.Intentions(t.service(name)), view.Traffic(t.service(name)), view.Upstream(t.service(name), t.service("authz")))
	}
	return append(all, view.Intentions(teamA.service("outside")), view.Intentions(teamB.service("outside")))
}
