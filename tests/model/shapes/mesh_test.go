package shapes_test

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/registry"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/dataplane"
	"github.com/meshd/meshd/server"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/tests/testutil/check"
)

const (
	trustDomain = "mesh.test"
	node        = "vm"
)

func service(name string) catalog.Name {
	return catalog.Name{Namespace: catalog.DefaultNamespace, Name: name}
}

// A mesh is a real server and one node. The test takes the agent's place, so that it decides when each proxy learns of a change.
type mesh struct {
	api    *client.Client
	agent  meshpb.MeshClient
	view   *view.View
	roots  ca.Bundle
	leaves []*ca.Leaf
	apps   map[string]uint16 // by name and HTTP versions, such as "main h1"
	fences int
}

func newMesh(t *testing.T) *mesh {
	t.Helper()
	listener := check.Must(new(net.ListenConfig).Listen(t.Context(), "tcp", "127.0.0.1:0"))
	config := server.Config{TrustDomain: trustDomain, Name: "s1", Advertise: "127.0.0.1", DataDir: filepath.Join(t.TempDir(), "s"), Listener: listener}
	s := check.Must(server.New(config, slog.New(slog.DiscardHandler)))
	var group sync.WaitGroup
	t.Cleanup(group.Wait)
	failed := make(chan error, 1)
	group.Go(func() { failed <- s.Run(t.Context()) })
	select {
	case <-s.Started():
	case err := <-failed:
		t.Fatal(err)
	}
	m := &mesh{api: check.Must(client.New(client.Config{Address: "unix://" + s.AdminSocket(), Timeout: check.Timeout})), apps: map[string]uint16{}}
	t.Cleanup(m.api.CloseIdleConnections)
	m.roots = check.Must(m.api.Roots(t.Context()))
	m.apply(t, client.KindNode, catalog.Node{Name: node, Services: []string{"web", "api", "fence"}})
	m.join(t, s.Address())
	group.Go(func() { _ = m.view.Run(t.Context()) }) // it returns nil
	for _, name := range []string{"main", "admin"} {
		for _, versions := range []string{"h1", "h2", "h1 h2"} {
			m.apps[name+" "+versions] = startApplication(t, name, versions)
		}
	}
	return m
}

func (m *mesh) join(t *testing.T, address string) {
	t.Helper()
	dial := func(config *tls.Config) (*grpc.ClientConn, error) {
		return grpc.NewClient("passthrough:///"+address, grpc.WithTransportCredentials(credentials.NewTLS(config)))
	}
	token := check.Must(ca.ParseJoinToken(check.Must(m.api.JoinToken(t.Context(), client.JoinTokenRequest{Node: node})).Token))
	key := check.Must(ca.GenerateKey())
	first := check.Must(dial(ca.PinnedConfig(token.Roots, meshpb.ServerName, []string{"h2"})))
	joined := check.Must(meshpb.NewMeshClient(first).Join(t.Context(), &meshpb.JoinRequest{
		Secret: token.Secret.Reveal(), Csr: check.Must(ca.NewCSR(key)), Node: node, FeatureLevel: catalog.FeatureLevel,
	}))
	check.NoError(t, first.Close())
	leaf := check.Must(ca.NewLeaf(check.Must(ca.ParseChain(joined.GetChain())), key))
	identity := ca.ClientConfig(ca.ClientOptions{
		Leaf: func() (*tls.Certificate, error) { return leaf.TLS(), nil }, Bundle: func() ca.Bundle { return m.roots },
		Accept: ca.ExpectKind(trustDomain, spiffe.KindServer), ServerName: meshpb.ServerName, ALPN: []string{"h2"},
	})
	conn := check.Must(dial(identity))
	t.Cleanup(func() { check.NoError(t, conn.Close()) })
	m.agent = meshpb.NewMeshClient(conn)
	m.view = view.New(view.Config{
		Log: slog.New(slog.DiscardHandler), Servers: func() []string { return []string{address} },
		Dial:  func(string) (*grpc.ClientConn, error) { return dial(identity) },
		Hello: func() *meshpb.Hello { return &meshpb.Hello{Session: node, FeatureLevel: catalog.FeatureLevel} },
	})
	m.view.Subscribe([]view.Topic{
		view.Intentions(service("api")), view.Traffic(service("api")), view.Upstream(service("web"), service("api")), view.Traffic(service("fence")),
	})
	for _, name := range []string{"web", "api"} {
		m.register(t, &host{definition: &catalog.Definition{Name: name}}) // only a running service gets a certificate
		key := check.Must(ca.GenerateKey())
		signed := check.Must(m.agent.Sign(t.Context(), &meshpb.SignRequest{Id: spiffe.Service(trustDomain, catalog.DefaultNamespace, name).String(), Csr: check.Must(ca.NewCSR(key))}))
		m.leaves = append(m.leaves, check.Must(ca.NewLeaf(check.Must(ca.ParseChain(signed.GetChain())), key)))
	}
}

// startApplication serves only the given HTTP versions, responds with name, and returns its port.
func startApplication(t *testing.T, name, versions string) uint16 {
	t.Helper()
	app := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		_, _ = io.WriteString(w, name)
	}))
	app.Config.Protocols = protocols(versions)
	app.Start()
	t.Cleanup(app.Close)
	return netip.MustParseAddrPort(app.Listener.Addr().String()).Port()
}

func protocols(versions string) *http.Protocols {
	p := new(http.Protocols)
	p.SetHTTP1(strings.Contains(versions, "h1"))
	p.SetUnencryptedHTTP2(strings.Contains(versions, "h2"))
	return p
}

func resource(kind client.Kind, spec any) client.Resource {
	return client.Resource{Kind: kind, Spec: check.Must(json.Marshal(spec))}
}

func (m *mesh) apply(t *testing.T, kind client.Kind, spec any, more ...client.Resource) {
	t.Helper()
	_, err := m.api.Apply(t.Context(), client.ApplyRequest{Resources: append(more, resource(kind, spec))})
	check.NoError(t, err)
}

// seen returns the node's view once it has all earlier writes.
func (m *mesh) seen(t *testing.T) *view.Snapshot {
	t.Helper()
	m.fences++
	mark := fmt.Sprintf("fence %d.", m.fences)
	m.apply(t, client.KindService, catalog.Service{Name: "fence", Owner: mark})
	ctx, cancel := context.WithTimeout(t.Context(), check.Timeout)
	defer cancel()
	for {
		changed, seen := m.view.Changed(), m.view.Snapshot()
		if fence, _ := seen.Get(view.Traffic(service("fence")), "declared"); strings.Contains(string(fence), mark) {
			return seen
		}
		select {
		case <-changed:
		case <-ctx.Done():
			t.Fatalf("the view has no %s %+v", mark, m.view.Status())
		}
	}
}

// definition parses ports such as "web:http admin:tcp". The first is the default. Each application speaks only what its port declares.
func (m *mesh) definition(id, ports string) catalog.Definition {
	d := catalog.Definition{Name: "api", ID: id}
	for i, text := range strings.Fields(ports) {
		name, protocol, _ := strings.Cut(text, ":")
		app := "main "
		if name == "admin" {
			app = "admin "
		}
		app += map[string]string{"http": "h1", "http2": "h2", "grpc": "h2", "tcp": "h1 h2", "auto": "h1 h2"}[protocol]
		d.Ports = append(d.Ports, catalog.DefinitionPort{Name: name, Port: m.apps[app], Protocol: catalog.Protocol(protocol), Default: i == 0})
	}
	return d
}

// A host is a data plane with one listening socket and at most one instance.
type host struct {
	plane      *dataplane.Plane
	socket     *os.File
	address    netip.AddrPort
	definition *catalog.Definition
	alias      string // as of the last plan
}

func newHost(t *testing.T) *host {
	t.Helper()
	l := check.Must(net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)}))
	h := &host{
		plane:  dataplane.New(dataplane.Config{Log: slog.New(slog.DiscardHandler), Registerer: prometheus.NewRegistry()}),
		socket: check.Must(l.File()), address: netip.MustParseAddrPort(l.Addr().String()),
	}
	check.NoError(t, l.Close())
	done := make(chan error, 1)
	go func() { done <- h.plane.Run(t.Context()) }()
	t.Cleanup(func() {
		check.NoError(t, <-done)
		check.NoError(t, h.socket.Close())
	})
	return h
}

// learn gives the host's proxy the plan for a view.
func (m *mesh) learn(t *testing.T, h *host, seen *view.Snapshot) {
	t.Helper()
	if h.definition == nil {
		return
	}
	config, _ := plan.Build(plan.Inputs{
		TrustDomain: trustDomain, Bundle: m.roots, MeshListen: h.address.String(), Definitions: []catalog.Definition{*h.definition}, View: seen,
	})
	_, err := h.plane.Apply(t.Context(), config, m.leaves, map[string]*os.File{config.Listeners[0].Name: h.socket})
	check.NoError(t, err)
	h.alias = plan.Alias(*h.definition, seen)
}

// register replaces the node's instances with those of the hosts.
func (m *mesh) register(t *testing.T, hosts ...*host) {
	t.Helper()
	var all []*meshpb.Registration
	for _, h := range hosts {
		if h.definition == nil {
			continue
		}
		r := check.Must(registry.Registration(source.Service{Definition: *h.definition, Alias: h.alias}, node, "", h.address.String(),
			catalog.InstanceStatus{Health: catalog.HealthPassing}))
		all = append(all, r)
	}
	for _, refusal := range check.Must(m.agent.Register(t.Context(), &meshpb.RegisterRequest{Registrations: all})).GetRefusals() {
		t.Fatalf("instance %s was rejected: %s", refusal.GetInstance(), refusal.GetReason())
	}
}
