package consul

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"path"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/tests/interop/consultest"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestVerifyAcceptsOnlyServices(t *testing.T) {
	ca := consultest.NewConnectCA()
	c := credentials{roots: x509.NewCertPool(), trustDomain: consultest.ConnectDomain}
	c.roots.AppendCertsFromPEM([]byte(ca.Roots().Roots[0].RootCertPEM))
	const domain = "spiffe://" + consultest.ConnectDomain
	for uri, want := range map[string]string{
		domain + "/ns/default/dc/dc1/svc/Web_1":           "Web_1",
		domain + "/ns/default/dc/dc2/svc/web":             "web",
		domain + "/ns/team/dc/dc1/svc/web":                "",
		domain + "/ap/other/ns/default/dc/dc1/svc/web":    "",
		domain + "/agent/client/dc/dc1/id/web":            "",
		domain + "/ns/default/dc/dc1/svc/":                "",
		domain + "/ns/default/dc/dc1/svc/a%2Fweb":         "",
		"spiffe://other.consul/ns/default/dc/dc1/svc/web": "",
	} {
		leaf := ca.Leaf(uri)
		pair := check.Must(tls.X509KeyPair([]byte(leaf.CertPEM), []byte(leaf.PrivateKeyPEM)))
		if got, err := c.verify([]*x509.Certificate{pair.Leaf}, x509.ExtKeyUsageClientAuth); got.service != want || (err == nil) != (want != "") {
			t.Errorf("%s: got %q and %v, want %q", uri, got, err, want)
		}
	}
}

func TestConsulName(t *testing.T) {
	i := NewImporter(Config{}, nil)
	name := func(service, spelling string) string {
		got, err := i.consulName(check.Must(catalog.ParseName(service)), spelling)
		if err != nil {
			return err.Error()
		}
		return "=" + got
	}
	if got := name("default/web", ""); !strings.Contains(got, "waiting") {
		t.Errorf("before Consul responded: got %q", got)
	}
	i.listed, i.intended = byLabel([]string{"Listed", "a_b"}), byLabel([]string{"Denied_Job", "a-b"})
	for _, c := range [][3]string{
		{"default/web", "", "=web"},
		{"default/listed", "", "=Listed"},
		{"default/moved-api", "Moved_API", "=Moved_API"},
		{"default/denied-job", "denied.job", "=Denied_Job"},
		{"default/web", "Listed", "=web"},
		{"default/a-b", "a-b", "rename all but one"},
		{"team/web", "", "outside the bridge's import.namespace"},
	} {
		if got := name(c[0], c[1]); !strings.HasSuffix(got, c[2]) {
			t.Errorf("%s spelled %q: got %q, want %q", c[0], c[1], got, c[2])
		}
	}
}

func TestCallersOutliveTheirRegistration(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		i := NewImporter(Config{}, nil)
		i.callers["job"] = caller{"Job", time.Now()}
		for _, want := range []int{1, 0} {
			<-time.After(callerLinger)
			var state source.State
			if i.addCallers(&state); len(state.Services) != want {
				t.Errorf("got %+v, want %d identities", state.Services, want)
			}
		}
	})
}

func TestMemoExpires(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var m memo[string, string]
		ctx, cancel := context.WithCancel(t.Context())
		cancel() // the end of one connection must not fail the others
		calls := 0
		get := func(key string) string {
			return check.Must(m.get(ctx, key, func(ctx context.Context, key string) (string, error) {
				calls++
				return fmt.Sprint(key, calls), ctx.Err()
			}))
		}
		got := get("a") + get("b") + get("a")
		<-time.After(fresh)
		if got += get("a"); got != "a1b2a1a3" {
			t.Errorf("got %s", got)
		}
	})
}

func TestListenSkipsRegisteredPorts(t *testing.T) {
	present := map[string]*api.AgentService{"other": {Port: minPort}, "own": {Port: minPort + 1}}
	var r Relay
	for _, c := range []struct {
		id   string
		want int
	}{{"new", minPort + 2}, {"own", minPort + 1}} {
		e := check.Must(r.listen(t.Context(), consultest.IP(), present[c.id], present))
		if _ = e.listener.Close(); e.port != c.want {
			t.Errorf("%s: got port %d, want %d", c.id, e.port, c.want)
		}
	}
}

func TestRevocationResetsConnections(t *testing.T) {
	ca := consultest.NewConnectCA()
	agent := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { // a stand-in for Consul's
		responses := map[string]any{"roots": ca.Roots(), "db": ca.Leaf(consultest.ConnectURI("db")), "authorize": api.AgentAuthorize{Authorized: true}}
		w.Header().Set("X-Consul-LastContact", "0")
		_ = json.NewEncoder(w).Encode(responses[path.Base(r.URL.Path)])
	}))
	defer agent.Close()
	instance := httptest.NewTLSServer(http.NotFoundHandler())
	defer instance.Close()
	var cfg Config
	var revoked atomic.Bool
	cfg.Address = agent.URL
	insecure := &tls.Config{InsecureSkipVerify: true}
	r := NewRelay(cfg, NewImporter(cfg, nil), Host{
		Log: slog.New(slog.DiscardHandler), TLS: func(_, _ catalog.Name, _, _ string) *tls.Config { return insecure },
		Datacenters:      func() map[string]string { return nil },
		AwaitCertificate: func(context.Context, catalog.Name) error { return nil },
		Revoked:          func(chain []*x509.Certificate) bool { return revoked.Load() && chain[0].Equal(instance.Certificate()) },
	})
	r.client, r.importer.listed, r.importer.intended = check.Must(r.transport.Client()), byLabel(nil), byLabel(nil)
	l := check.Must(net.Listen("tcp", "127.0.0.1:0"))
	r.serve(t.Context(), l, func(nc net.Conn) {
		r.toMesh(t.Context(), nc, target{name: "db", address: instance.Listener.Addr().String()})
	})
	t.Cleanup(r.running.Wait)

	leaf, config := ca.Leaf(consultest.ConnectURI("web")), insecure.Clone()
	config.Certificates = []tls.Certificate{check.Must(tls.X509KeyPair([]byte(leaf.CertPEM), []byte(leaf.PrivateKeyPEM)))}
	conn := check.Must(tls.Dial("tcp", l.Addr().String(), config))
	defer conn.Close() //nolint:errcheck // the relay closed it
	_ = conn.SetDeadline(time.Now().Add(check.Timeout))
	check.Must(io.WriteString(conn, "GET / HTTP/1.1\r\nHost: db\r\n\r\n"))
	check.Must(conn.Read(make([]byte, 1)))
	revoked.Store(true)
	if _, err := io.ReadAll(conn); !strings.Contains(fmt.Sprint(err), "reset") {
		t.Errorf("the connection ended with %v, want a reset", err)
	}
}

func TestSplice(t *testing.T) {
	l := check.Must(net.Listen("tcp", "127.0.0.1:0"))
	defer l.Close() //nolint:errcheck // a test's listener
	spliced := func() (client, server *net.TCPConn) {
		client = check.Must(net.Dial("tcp", l.Addr().String())).(*net.TCPConn) //nolint:errcheck // TCP
		a := check.Must(l.Accept())
		server = check.Must(net.Dial("tcp", l.Addr().String())).(*net.TCPConn) //nolint:errcheck // TCP
		go splice(t.Context(), a, check.Must(l.Accept()))
		t.Cleanup(func() { _, _ = client.Close(), server.Close() })
		return client, server
	}
	client, server := spliced()
	check.NoError(t, client.CloseWrite())
	check.Must(io.ReadAll(server))
	check.Must(server.Write([]byte("response")))
	check.NoError(t, server.Close())
	if got, err := io.ReadAll(client); string(got) != "response" || err != nil {
		t.Errorf("after a half-close: got %q and %v", got, err)
	}
	client, server = spliced()
	reset(server)
	if _, err := io.ReadAll(client); err == nil {
		t.Error("a reset became a clean close")
	}
}

func TestRemoteCallersAreUniqueAndLimited(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		i := NewImporter(Config{}, nil)
		i.listed = byLabel([]string{"moved-api" + sidecarSuffix})
		check.NoError(t, i.admitRemote("a_b"))

		for _, name := range []string{"a.b", "Moved_API"} {
			if i.admitRemote(name) == nil {
				t.Errorf("%s got another service's identity", name)
			}
		}

		for n := range maxRemoteCallers - 1 {
			check.NoError(t, i.admitRemote(fmt.Sprint("caller", n)))
		}

		var full source.State
		if i.addCallers(&full); i.admitRemote("late") == nil || len(full.Problems) != 1 {
			t.Errorf("the limit admitted a caller, or isn't reported: %q", full.Problems)
		}

		<-time.After(remoteLinger)
		check.NoError(t, i.admitRemote("a_b"))
		<-time.After(time.Second)

		var later source.State
		if i.addCallers(&later); len(later.Services) != 1 {
			t.Errorf("got %d identities, want only the one that is in use", len(later.Services))
		}
	})
}

func TestBridgeRejectsAPeersConsulAgent(t *testing.T) {
	r := Relay{host: Host{Datacenters: func() map[string]string { return map[string]string{"us-east": "east.test"} }}}
	if r.checkSite("US_East") == nil || r.checkSite("us-west") != nil {
		t.Error("only the peer's datacenter must be rejected")
	}

	if r.cfg.Datacenter = "US-West"; r.checkOffer("us-west") != nil || r.checkOffer("eu") == nil {
		t.Error("only an agent in the imported datacenter may get registrations")
	}
}
