package dataplane_test

import (
	"bytes"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
)

// TestForwardedFor: an application learns which host called, in one line, after the addresses that the caller forwards for.
func TestForwardedFor(t *testing.T) {
	app := serveHTTP(t, func(w http.ResponseWriter, r *http.Request) {
		_, _ = fmt.Fprintf(w, "%q %q", r.Header["X-Forwarded-For"], r.Header["Forwarded"])
	})
	for name, tt := range map[string]struct {
		forwarded catalog.Forwarded
		outside   bool
		fields    string
		want      string
	}{
		"by default":            {"", false, "", `["127.0.0.1"] []`},
		"behind another":        {"", false, "X-Forwarded-For: 192.0.2.1\r\n", `["192.0.2.1, 127.0.0.1"] []`},
		"behind several":        {"", false, "x-forwarded-for: 192.0.2.1, 192.0.2.2\r\nX-Forwarded-For: 192.0.2.3\r\nX-Forwarded-For:\r\n", `["192.0.2.1, 192.0.2.2, 192.0.2.3, 127.0.0.1"] []`},
		"what it sent stays":    {"", false, "Forwarded: for=192.0.2.1\r\n", `["127.0.0.1"] ["for=192.0.2.1"]`},
		"by the standard":       {catalog.ForwardedStandard, false, "Forwarded: for=192.0.2.1\r\n", `[] ["for=192.0.2.1, for=127.0.0.1"]`},
		"both":                  {catalog.ForwardedBoth, false, "Forwarded: for=_a\r\nX-Forwarded-For: 192.0.2.1\r\n", `["192.0.2.1, 127.0.0.1"] ["for=_a, for=127.0.0.1"]`},
		"off":                   {catalog.ForwardedOff, false, "X-Forwarded-For: 192.0.2.1\r\n", `["192.0.2.1"] []`},
		"outside the mesh":      {"", true, "", `[] []`},
		"outside, and asked to": {catalog.ForwardedFor, true, "", `["127.0.0.1"] []`},
	} {
		t.Run(name, func(t *testing.T) {
			m := newMesh(t, options{protocol: catalog.ProtocolHTTP, apps: []string{app}, intention: allow()})
			m.b.plan.Inbounds[0].Forwarded = tt.forwarded
			if tt.outside {
				m.b.plan.Inbounds[0].Outside = &proxy.Outside{Authority: "app.example"}
			}
			m.b.apply()
			for range 2 {
				res, _, _ := rawly(t, m.upstream, "GET / HTTP/1.1\r\nHost: a\r\n"+tt.fields+"\r\n")
				body, err := io.ReadAll(res.Body)
				_ = res.Body.Close()
				if err != nil || string(body) != tt.want {
					t.Errorf("got %s, %v, want %s", body, err, tt.want)
				}
			}
		})
	}
}

// TestProxyProtocol: a database whose rules have addresses sees the host that called.
func TestProxyProtocol(t *testing.T) {
	app := serveTCP(t, func(c *net.TCPConn) {
		head := make([]byte, 28)
		if _, err := io.ReadFull(c, head); err == nil {
			_, _ = c.Write(head)
		}
		echo(c)
	})
	m := newMesh(t, options{protocol: catalog.ProtocolTCP, apps: []string{app}, intention: allow()})
	m.b.plan.Inbounds[0].ProxyProtocol = true
	m.b.apply()
	c := dial(t, m.upstream)
	head := make([]byte, 28)
	if _, err := io.ReadFull(c, head); err != nil { // it comes before a byte of the client
		t.Fatal(err)
	}
	want := []byte("\r\n\r\n\x00\r\nQUIT\n\x21\x11\x00\x0c\x7f\x00\x00\x01\x7f\x00\x00\x01")
	_, port, err := net.SplitHostPort(m.port)
	if err != nil {
		t.Fatal(err)
	}
	if !bytes.HasPrefix(head, want) || fmt.Sprint(int(head[26])<<8|int(head[27])) != port {
		t.Errorf("got %q, want %q, a port, and %s", head, want, port)
	}
	if got := exchange(t, c, "hello"); got != "hello" {
		t.Errorf("got %q", got)
	}
}

// TestMeshSource: the application gets the proxy's word alone, in no other spelling.
func TestMeshSource(t *testing.T) {
	eachPairing(t, func(t *testing.T, p pairing) { //nolint:thelper // it is the test
		m := p.mesh(t, "", func(w http.ResponseWriter, r *http.Request) {
			for name, values := range r.Header {
				if strings.HasPrefix(name, "Mesh") {
					_, _ = fmt.Fprint(w, name, values)
				}
			}
		})
		forged := []string{"Mesh-Source", "a/b", "Mesh-Source", "c/d", "mesh_source", "a/b", "Mesh.Source", "a/b"}
		same(t, "inside", m.do("GET /", nil, forged...).body, "Mesh-Source[default/web]")
		m.b.plan.Inbounds[0].Outside = &proxy.Outside{Authority: "app.example"}
		m.b.apply()
		same(t, "outside", m.do("GET /", nil, forged...).body, "")
	})
}

func TestProxyProtocolSource(t *testing.T) {
	m := newMesh(t, options{protocol: catalog.ProtocolTCP, apps: []string{serveTCP(t, echo)}, intention: allow()})
	m.b.plan.Inbounds[0].Delivery = catalog.Delivery{ProxyProtocol: true, ProxyProtocolSource: true}
	m.b.apply()
	const vector = "\xe0\x00\x0bdefault/web"
	c, head := dial(t, m.upstream), make([]byte, 28+len(vector))
	if _, err := io.ReadFull(c, head); err != nil || int(head[15]) != 12+len(vector) || string(head[28:]) != vector {
		t.Errorf("got %q, %v", head, err)
	}
	same(t, "what follows", exchange(t, c, "hello"), "hello")
}
