package dataplane_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"io"
	"net"
	"net/http"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/tests/testutil/check"
)

// newConsulMesh is like newMesh, but api's first instance also has a Consul name.
func newConsulMesh(t *testing.T, o options) *mesh {
	t.Helper()

	m := newMesh(t, o)
	id := ca.ConsulID{TrustDomain: trustDomain, Namespace: "default", Datacenter: "dc1", Name: "API"}
	key := check.Must(ca.GenerateKey())
	cert := sign(t, &x509.Certificate{
		SerialNumber: serial(t), NotAfter: time.Now().Add(time.Hour), URIs: []*url.URL{id.URL()},
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth},
	}, m.ca.root, key.Public(), m.ca.key)

	m.b.keys = []*ca.Leaf{m.b.keys[0].WithConsul([]*ca.ConsulLeaf{check.Must(ca.NewConsulLeaf([][]byte{cert.Raw}, key))})}
	m.giveConsulNameTo(0)

	return m
}

func (m *mesh) giveConsulNameTo(instances ...int) {
	m.b.plan.Inbounds = append([]proxy.Inbound{}, m.b.plan.Inbounds...)
	for i := range m.b.plan.Inbounds {
		m.b.plan.Inbounds[i].ConsulName = ""
	}

	for _, i := range instances {
		m.b.plan.Inbounds[i].ConsulName = "default-dc1-api"
	}

	m.b.apply()
}

func (m *mesh) dialAsTraefik(alpn ...string) (*tls.Conn, error) {
	return tls.Dial("tcp", m.port, &tls.Config{
		ServerName: "default-dc1-API", NextProtos: alpn, Certificates: []tls.Certificate{*m.a.keys[0].TLS()}, InsecureSkipVerify: true,
		VerifyConnection: func(cs tls.ConnectionState) error {
			_, err := ca.ParseConsulID(cs.PeerCertificates[0].URIs[0].String())
			return err
		},
	})
}

func (m *mesh) traefikClient(t *testing.T, alpn ...string) *http.Client {
	t.Helper()

	transport := &http.Transport{DialContext: func(context.Context, string, string) (net.Conn, error) { return m.dialAsTraefik(alpn...) }}
	t.Cleanup(transport.CloseIdleConnections)

	return &http.Client{Transport: transport, Timeout: check.Timeout}
}

func TestConsulNameEnforcesHTTPRules(t *testing.T) {
	app := serveHTTP(t, func(w http.ResponseWriter, r *http.Request) { _, _ = io.WriteString(w, r.Header.Get("Mesh-Source")) })
	rules := &intentions.Intention{Source: "web", Destination: "api", Rules: []intentions.Rule{{Action: intentions.Allow, Path: "/open"}}}

	for _, protocol := range []catalog.Protocol{catalog.ProtocolTCP, catalog.ProtocolAuto, catalog.ProtocolHTTP} {
		m := newConsulMesh(t, options{protocol: protocol, apps: []string{app}, intention: rules})

		for _, alpn := range [][]string{nil, {"h2", "http/1.1"}} {
			c := m.traefikClient(t, alpn...)

			open := get(t, c, http.MethodGet, "http://api/open", "")
			if open.status != http.StatusOK || !strings.Contains(open.body, "web") {
				t.Errorf("%s, ALPN %q: got %v for the allowed path", protocol, alpn, open)
			}

			closed := get(t, c, http.MethodGet, "http://api/admin", "")
			if !strings.HasPrefix(closed.body, "403 Forbidden (id:") {
				t.Errorf("%s, ALPN %q: got %v, want a denial without details", protocol, alpn, closed)
			}
		}
	}
}

func TestConsulNameCarriesTCP(t *testing.T) {
	m := newConsulMesh(t, options{protocol: catalog.ProtocolTCP, apps: []string{serveTCP(t, echo)}, intention: allow()})

	conn := check.Must(m.dialAsTraefik())
	defer func() { _ = conn.Close() }()

	if exchange(t, conn, "hello") != "hello" {
		t.Error("the session changed the data")
	}

	m.intend(deny())
	m.b.apply()

	_, _ = io.WriteString(conn, "x") // it may already fail
	if _, err := conn.Read(make([]byte, 1)); err == nil {
		t.Error("the session survived a deny")
	}
}

func TestConsulNameChecksHeadersOfUpgrades(t *testing.T) {
	app := serveHTTP(t, func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.WriteString(w, strings.Join(r.Header.Values("Mesh-Source"), ","))

		if strings.Contains(strings.Join(r.Header.Values("X-Forwarded-Client-Cert"), ","), "forged") {
			t.Error("the application received the client's x-forwarded-client-cert")
		}
	})
	m := newConsulMesh(t, options{protocol: catalog.ProtocolTCP, apps: []string{app}, intention: allow()})

	conn := check.Must(m.dialAsTraefik())
	defer func() { _ = conn.Close() }()

	wantSource(t, conn, "GET / HTTP/1.1\r\nHost: api\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"+
		"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: MDEyMzQ1Njc4OWFiY2RlZg==\r\n"+
		"Mesh-Source: default/admin\r\nX-Forwarded-Client-Cert: forged\r\n\r\n", "default/web")
}

func TestConsulNameFollowsInstances(t *testing.T) {
	var apps []string
	for _, name := range []string{"a", "b"} {
		apps = append(apps, serveHTTP(t, func(w http.ResponseWriter, _ *http.Request) { _, _ = io.WriteString(w, name) }))
	}

	m := newConsulMesh(t, options{protocol: catalog.ProtocolTCP, apps: apps, intention: allow()})
	c := m.traefikClient(t, "http/1.1")

	for i, want := range []string{"a", "b"} {
		m.giveConsulNameTo(i)
		get(t, c, http.MethodGet, "http://api/", "") // the open connection may take one more request

		got := get(t, c, http.MethodGet, "http://api/", "")
		if got.body != want {
			t.Errorf("got %v, want instance %s", got, want)
		}
	}

	other := m.b.plan.Inbounds[0]
	other.Service, other.ServerName = service("db"), proxy.ServerName(other.Port, other.Instance, "db", "default")
	m.b.plan.Inbounds = append(m.b.plan.Inbounds, other)

	for name, instances := range map[string][]int{"no service": nil, "two services": {0, 2}} {
		m.giveConsulNameTo(instances...)

		if conn, err := m.dialAsTraefik(); err == nil {
			_ = conn.Close()
			t.Errorf("the proxy accepted a name that belongs to %s", name)
		}
	}
}
