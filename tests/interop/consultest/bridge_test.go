//go:build integration

package consultest_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"path"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"

	ct "github.com/meshd/meshd/tests/interop/consultest"
	"github.com/meshd/meshd/tests/testutil/check"
)

// consulSide is a stand-in for Consul's sidecars. It gets certificates, endpoints and decisions from Consul's API.
type consulSide struct {
	*ct.Consul
	t *testing.T
}

func (c consulSide) allow(destination string, sources ...string) {
	entry := &api.ServiceIntentionsConfigEntry{Kind: api.ServiceIntentions, Name: destination}
	for _, source := range sources {
		entry.Sources = append(entry.Sources, &api.SourceIntention{Name: source, Action: api.IntentionActionAllow})
	}
	_, _, err := c.ConfigEntries().Set(entry, nil)
	ct.Check(c.t, err)
}

func (c consulSide) leaf(service string) *tls.Certificate {
	leaf, _, err := c.Agent().ConnectCALeaf(service, nil)
	if err != nil {
		return &tls.Certificate{}
	}
	return new(check.Must(tls.X509KeyPair([]byte(leaf.CertPEM), []byte(leaf.PrivateKeyPEM))))
}

// peer returns the service on the other side of a connection.
func (c consulSide) peer(cs *tls.ConnectionState) (string, error) {
	roots, _, err := c.Agent().ConnectCARoots(nil)
	if err != nil {
		return "", err
	}
	options := x509.VerifyOptions{Roots: x509.NewCertPool()}
	for _, root := range roots.Roots {
		options.Roots.AppendCertsFromPEM([]byte(root.RootCertPEM))
	}
	_, err = cs.PeerCertificates[0].Verify(options)
	return path.Base(cs.PeerCertificates[0].URIs[0].Path), err
}

// serve registers a service whose sidecar has the certificate of identity, and responds with the caller and the HTTP version.
func (c consulSide) serve(service, identity, protocol string) {
	port := ct.Port()
	server := &http.Server{
		ErrorLog: slog.NewLogLogger(slog.DiscardHandler, 0),
		TLSConfig: &tls.Config{
			ClientAuth: tls.RequireAnyClientCert, GetCertificate: func(*tls.ClientHelloInfo) (*tls.Certificate, error) { return c.leaf(identity), nil },
		},
		Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			w.Header().Set("Connection", "close") // so that every call has a handshake
			caller, err := c.peer(r.TLS)
			if err == nil {
				decision, _ := c.Agent().ConnectAuthorize(&api.AgentAuthorizeParams{Target: service, ClientCertURI: r.TLS.PeerCertificates[0].URIs[0].String()})
				_, _ = fmt.Fprint(w, caller, " ", r.Proto, " ", decision != nil && decision.Authorized)
			}
		}),
	}
	l := check.Must(net.Listen("tcp", ct.At(port)))
	go func() { _ = server.ServeTLS(l, "", "") }()
	c.t.Cleanup(func() { _ = server.Close() })
	_, _, err := c.ConfigEntries().Set(&api.ServiceConfigEntry{Kind: api.ServiceDefaults, Name: service, Protocol: protocol}, nil)
	ct.Check(c.t, err)
	for _, s := range []*api.AgentServiceRegistration{
		{Name: service + "-sidecar-proxy", Kind: api.ServiceKindConnectProxy, Port: int(port), Proxy: &api.AgentServiceConnectProxyConfig{
			DestinationServiceName: service, DestinationServiceID: service, LocalServicePort: 8080,
		}},
		{Name: service, Port: 8080, Tags: []string{strings.Repeat("long", 50)}},
	} {
		s.Address, s.Check = ct.IP(), &api.AgentServiceCheck{TTL: "1h", Status: api.HealthPassing}
		ct.Check(c.t, c.Agent().ServiceRegister(s))
	}
}

func (c consulSide) dial(leaf *tls.Certificate, service string) (net.Conn, error) {
	entries, _, err := c.Health().Connect(service, "", true, nil)
	if err != nil || len(entries) != 1 {
		return nil, errors.Join(err, fmt.Errorf("%s has %d sidecars", service, len(entries)))
	}
	return tls.Dial("tcp", fmt.Sprint(entries[0].Service.Address, ":", entries[0].Service.Port), &tls.Config{
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return leaf, nil },
		InsecureSkipVerify:   true,
		VerifyConnection: func(cs tls.ConnectionState) error {
			if got, err := c.peer(&cs); err != nil || got != service {
				return errors.Join(err, fmt.Errorf("the sidecar is %s", got))
			}
			return nil
		},
	})
}

// get returns the body of a successful response, or else the status or the error. The service rpc expects HTTP/2.
func (c consulSide) get(leaf *tls.Certificate, service, target string) string {
	transport := &http.Transport{Protocols: new(http.Protocols), DialContext: func(context.Context, string, string) (net.Conn, error) {
		nc, err := c.dial(leaf, service)
		return struct{ net.Conn }{nc}, err
	}}
	defer transport.CloseIdleConnections()
	transport.Protocols.SetUnencryptedHTTP2(service == "rpc")
	transport.Protocols.SetHTTP1(service != "rpc")
	response, err := (&http.Client{Transport: transport, Timeout: check.Timeout}).Get("http://localhost" + target)
	if err != nil {
		return err.Error()
	}
	defer response.Body.Close() //nolint:errcheck // only read
	if text, _ := io.ReadAll(response.Body); response.StatusCode == http.StatusOK {
		return string(text)
	}
	return response.Status
}

func TestBridgeToStandIn(t *testing.T) {
	t.Parallel()
	testBridge(t, ct.StandIn(t))
}

func testBridge(t *testing.T, consul *ct.Consul) { //nolint:thelper // the body of two tests
	m, c := ct.NewMesh(t), consulSide{consul, t}
	c.serve("old", "old", "http")
	c.serve("old-rpc", "old-rpc", "http2")
	c.serve("impostor", "old", "http")
	c.serve("Batch_Job", "Batch_Job", "http")
	c.allow("old", "New_API")
	c.allow("old-rpc", "New_API")
	c.allow("New_API", "old", "old-rpc", "Batch_Job", "local")
	c.allow("rpc", "old")
	c.allow("db", "old", "Batch_Job")
	m.Apply(`intention "*" "*" { action = "allow" }
		intention "old" "new-api" { rules = [{ action = "allow", path = "/" }] }
		intention "old-rpc" "new-api" { action = "deny" }
		intention "rpc" "old-rpc" { action = "deny" }`)
	bridge := m.Join(t, "bridge", "", bridgeTo(t, c.Consul, "connect {}\nimport { exclude = [\"local\"] }"), "*")
	bridge.Define(t, `service "local" {}`)
	var definitions string
	upstreams := map[string]string{}
	for service, protocol := range map[string]string{"new-api": "http", "rpc": "http2", "db": "tcp"} {
		var list []string
		for _, upstream := range []string{"old", "old-rpc", "impostor"} {
			port := ct.Port()
			upstreams[service+" "+upstream] = ct.At(port)
			list = append(list, fmt.Sprintf("{ service = %q, local_address = %q, local_port = %d }", upstream, ct.IP(), port))
		}
		definitions += fmt.Sprintf("service %q {\n port = %d\n protocol = %q\n upstreams = [%s]\n}\n", service, ct.App(t, service), protocol, strings.Join(list, ", "))
	}
	m.Join(t, "a", "", "", "*").Define(t, "%s", definitions)
	toConsul := func(route, want string) {
		t.Helper()
		ct.Eventually(t, want, func() string { return ct.Get(upstreams[route]) })
	}
	toMesh := func(caller, service, target, want string) {
		t.Helper()
		ct.Eventually(t, want, func() string { return c.get(c.leaf(caller), service, target) })
	}
	rejected := func(leaf *tls.Certificate, service, reason string) {
		t.Helper()
		if got := c.get(leaf, service, "/"); !strings.HasPrefix(got, `Get "`) {
			t.Errorf("%s: got %q, want no response", reason, got)
		}
		bridge.Agent.AwaitLog(reason)
	}
	works := func() {
		t.Helper()
		toConsul("new-api old", "New_API HTTP/1.1 true")
		toConsul("new-api old-rpc", "New_API HTTP/2.0 true")
		toMesh("old", "New_API", "/", "new-api")
		toMesh("Batch_Job", "New_API", "/", "new-api")
		toMesh("old", "rpc", "/", "rpc")
		toMesh("old", "db", "/", "db")
	}
	works()

	t.Log("the mesh's catalog lists applications, not their sidecars")
	catalog := ct.SDK(t, bridge.API, m.Token(t, "admin").Secret).Health()
	ct.Eventually(t, "8080 ["+strings.Repeat("long", 50)+"]", func() string {
		entries, _, err := catalog.Service("old", "", true, nil)
		if len(entries) != 1 {
			return fmt.Sprint(entries, err)
		}
		return fmt.Sprint(entries[0].Service.Port, " ", entries[0].Service.Tags)
	})

	t.Log("either side can deny a call, and callers don't share an identity")
	toConsul("db old", "db HTTP/1.1 false")
	toConsul("rpc old-rpc", "403 Forbidden")
	toMesh("old", "New_API", "/admin", "403 Forbidden")
	toMesh("old-rpc", "New_API", "/", "403 Forbidden")
	rejected(c.leaf("impostor"), "db", "impostor: denied by Consul's intentions")

	t.Log("identities are verified in both directions")
	foreign := ct.NewConnectCA().Leaf(ct.ConnectURI("old"))
	rejected(new(check.Must(tls.X509KeyPair([]byte(foreign.CertPEM), []byte(foreign.PrivateKeyPEM)))), "db", "unknown authority")
	rejected(c.leaf("batch-job"), "db", "belongs to the Consul service")
	rejected(c.leaf("local"), "New_API", "is not imported")
	check.Eventually(t, "the bridge rejects a sidecar with another service's certificate", func() bool {
		if got := ct.Get(upstreams["new-api impostor"]); strings.HasPrefix(got, "New_API") {
			t.Fatalf("the impostor responded: %s", got)
		}
		return strings.Contains(bridge.Agent.Output(), `the sidecar is \"old\"`)
	})

	t.Log("calls work after a rotation of Consul's CA, and on the same ports after a restart")
	_, err := c.Connect().CASetConfig(&api.CAConfig{Provider: "consul", Config: map[string]any{"PrivateKey": ct.NewKeyPEM()}}, nil)
	ct.Check(t, err)
	works()
	ports := func() (all []string) {
		for id, s := range check.Must(c.Agent().Services()) {
			all = append(all, fmt.Sprint(id, s.Port))
		}
		return slices.Sorted(slices.Values(all))
	}
	before := ports()
	bridge.Agent.Kill()
	bridge.StartAgent()
	if works(); !slices.Equal(ports(), before) {
		t.Errorf("the registrations changed from %v to %v", before, ports())
	}

	t.Log("a deregistered service can call until it stops")
	ct.Check(t, errors.Join(c.Agent().ServiceDeregister("Batch_Job"), c.Agent().ServiceDeregister("Batch_Job-sidecar-proxy")))
	check.Eventually(t, "the instance is gone", func() bool { return !strings.Contains(m.Health(t, "batch-job")(), "sidecar") })
	toMesh("Batch_Job", "db", "/", "db")

	t.Log("a new deny in Consul closes open connections")
	open := check.Must(c.dial(c.leaf("old"), "db"))
	defer open.Close() //nolint:errcheck // the bridge closed it
	_ = open.SetDeadline(time.Now().Add(check.Timeout))
	_, _ = io.WriteString(open, "GET / HTTP/1.1\r\nHost: db\r\n\r\n")
	check.Must(open.Read(make([]byte, 1)))
	c.allow("db", "Batch_Job")
	if _, err := io.ReadAll(open); !strings.Contains(fmt.Sprint(err), "reset") {
		t.Errorf("the connection ended with %v, want a reset", err)
	}
}
