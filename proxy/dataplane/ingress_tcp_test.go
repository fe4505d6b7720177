package dataplane_test

import (
	"bytes"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/meshd/meshd/proxy/dataplane"
	"github.com/meshd/meshd/proxy/proxyproto"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestIngressTCP(t *testing.T) {
	t.Parallel()
	const spec = `"per_client": {"connections": 1, "exempt": ["127.0.0.1"]}, "listeners": [{"name": "tcp", "port": 1, "protocol": "tcp", "proxy_protocol_from": ["127.0.0.0/8"]},
		{"name": "tls", "port": 2, "protocol": "tls"}], "sites": [{"name": "named", "listeners": ["tls"], "hosts": ["db.example.com"], "service": "api"},
		{"name": "plain", "listeners": ["tcp"], "service": "api", "send_proxy_protocol": true, "access": [{"deny": [%q]}]}]`
	e := newEntrance(t, fmt.Sprintf(spec, "192.0.2.66"), serveTCP(t, echo))
	const line = "PROXY TCP4 192.0.2.7 192.0.2.1 4711 5432\r\n"
	want := string(proxyproto.Append(nil, netip.MustParseAddrPort("192.0.2.7:4711"), netip.MustParseAddrPort("192.0.2.1:5432"))) + "hello"
	open := func(first string) string {
		c, got := dial(t, e.ports["1"]), make([]byte, len(want))
		_, _ = io.WriteString(c, first)
		n, _ := io.ReadFull(c, got)
		return string(got[:n])
	}
	if got := open(line + "hello"); got != want {
		t.Errorf("the application got %q, want %q", got, want)
	}
	for reason, first := range map[string]string{"connections": want, "address": strings.Replace(line, ".7", ".66", 1), "proxy-protocol": "hello"} {
		if got := open(first); got != "" || e.a.metric("mesh_gateway_refusals_total", "reason", reason) != 1 {
			t.Errorf("%s: not refused as such; got %q", reason, got)
		}
	}
	under := dial(t, e.ports["2"])
	named := tls.Client(under, &tls.Config{ServerName: "DB.example.com", RootCAs: e.roots, MinVersion: tls.VersionTLS13, NextProtos: []string{"postgresql"}})
	exchange(t, named, "hello")
	if cut := e.configure(fmt.Sprintf(spec, "192.0.2.0/24")); cut != 1 {
		t.Errorf("a new deny cut %d sessions, want 1", cut)
	}
	_, _ = io.WriteString(named, "last")
	e.must(under.CloseWrite()) // without close_notify, as many clients leave
	if got, err := io.ReadAll(named); string(got) != "last" || err != nil {
		t.Errorf("after a half close: %q, %v", got, err)
	}
}

func TestIngressPassthrough(t *testing.T) {
	t.Parallel()
	var cert atomic.Pointer[tls.Certificate]
	e := newEntrance(t, `"listeners": [{"name": "a", "port": 1, "protocol": "passthrough"}], "sites": [{"name": "a", "listeners": ["a"], "hosts": ["db.example.com"], "service": "api"}]`,
		serveTCP(t, func(c *net.TCPConn) {
			_ = tls.Server(c, &tls.Config{Certificates: []tls.Certificate{*cert.Load()}, NextProtos: []string{"own"}, MinVersion: tls.VersionTLS13}).HandshakeContext(t.Context())
		}))
	cert.Store(&e.cert)
	for name, want := range map[string]string{"db.example.com": "own", "other.example.com": ""} {
		c := tls.Client(bytewise{dial(t, e.ports["1"])}, &tls.Config{ServerName: name, RootCAs: e.roots, NextProtos: []string{"own"}, MinVersion: tls.VersionTLS13})
		if err := c.HandshakeContext(t.Context()); c.ConnectionState().NegotiatedProtocol != want {
			t.Errorf("%s: want the protocol %q; %v", name, want, err)
		}
	}
}

// TestIngressPassthroughFinalDot: Python and OpenSSL send the name as the user wrote it, and the application may accept that.
func TestIngressPassthroughFinalDot(t *testing.T) {
	t.Parallel()
	e := newEntrance(t, `"listeners": [{"name": "a", "port": 1, "protocol": "passthrough"}], "sites": [{"name": "a", "listeners": ["a"], "hosts": ["db.example.com"], "service": "api"}]`,
		serveTCP(t, echo))
	c := &dotted{Conn: dial(t, e.ports["1"])}
	_ = tls.Client(c, &tls.Config{ServerName: "db.example.comx", MinVersion: tls.VersionTLS13}).HandshakeContext(t.Context()) // an echo is no answer
	if c.received == 0 {
		t.Error("the application did not get the ClientHello")
	}
}

// dotted turns the x at the end of a name into the dot that crypto/tls would remove.
type dotted struct {
	net.Conn
	received int
}

func (c *dotted) Write(p []byte) (int, error) {
	return c.Conn.Write(bytes.Replace(p, []byte(".comx"), []byte(".com."), 1))
}

func (c *dotted) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	c.received += n
	return n, err
}

// bytewise sends each byte in a packet of its own.
type bytewise struct{ net.Conn }

func (c bytewise) Write(p []byte) (n int, err error) {
	for ; n < len(p) && err == nil; n++ {
		_, err = c.Conn.Write(p[n : n+1])
	}
	return n, err
}

// TestIngressProbesAreNoRefusals: a load balancer checks the port several times a second, which must not hide real failures of TLS.
func TestIngressProbesAreNoRefusals(t *testing.T) {
	t.Parallel()
	e := newEntrance(t, shopSite(""), serveTCP(t, echo))
	for _, linger := range []int{-1, 0, 0, 0} {
		probe := dial(t, e.ports["443"])
		e.must(probe.SetLinger(linger))
		e.must(probe.Close())
	}
	e.expect(e.browser(1, 0), "GET http://shop.example.com:443/", "^400")
	check.Eventually(t, "all connections have ended", func() bool { return e.a.metric("mesh_connections_open", "direction", "outbound") == 0 })
	if n := e.a.metric("mesh_gateway_refusals_total", "reason", "handshake"); n != 1 {
		t.Errorf("%v handshakes were refused, want 1", n)
	}
}

func TestIngressDeadlineSparesSessionsBetweenServices(t *testing.T) {
	t.Parallel()
	e := newEntrance(t, `"listeners": [{"name": "tcp", "port": 1, "protocol": "tcp"}], "sites": [{"name": "a", "listeners": ["tcp"], "service": "api"}]`,
		serveTCP(t, echo))
	client := dial(t, e.ports["1"])
	exchange(t, client, "hello")

	dataplane.CloseIngressBy(t.Context(), e.b.plane, time.Now().Add(time.Millisecond))
	exchange(t, client, "the destination's proxy has a session between services")

	dataplane.CloseIngressBy(t.Context(), e.a.plane, time.Now().Add(100*time.Millisecond))
	if _, err := io.ReadAll(client); !errors.Is(err, syscall.ECONNRESET) {
		t.Errorf("the session ended with %v, want a reset", err)
	}
}
