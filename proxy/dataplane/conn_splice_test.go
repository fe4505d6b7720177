package dataplane_test

import (
	"bufio"
	"bytes"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/dataplane"
)

// plainTunnel returns a session to app as a host outside the mesh. Neither of its sides has TLS.
func plainTunnel(t *testing.T, app string) (*host, *net.TCPConn, io.Reader) {
	t.Helper()
	root, h, to := newAuthority(t, trustDomain), newHost(t, dataplane.Limits{}), netip.MustParseAddrPort(app)
	rule := catalog.Egress{Name: to.Addr().String(), Service: "api", Ports: []uint16{to.Port()}, Protocol: catalog.ProtocolTCP}
	forward := proxy.Listener{Name: "forward", Kind: proxy.ListenForward, Address: h.socket("forward"), Source: service("web"), Network: "container"}
	h.keys = []*ca.Leaf{root.leaf(t, service("web"), time.Hour)}
	h.plan = proxy.Config{
		Position: catalog.Position{Generation: "g1"}, TrustDomain: trustDomain, Bundle: root.bundle(t),
		Listeners: []proxy.Listener{forward}, Egress: []catalog.Egress{rule},
		Policies: []proxy.Policy{{Service: rule.Ref(), Intentions: []intentions.Intention{*allow()}}},
	}
	h.apply()
	c, r, answer := askForTunnel(t, h, app)
	if answer != "200" {
		t.Fatalf("CONNECT: %s", answer)
	}
	return h, c, r
}

// askForTunnel returns the status of a host's forward proxy, with its mesh-error if it has one.
func askForTunnel(t *testing.T, h *host, target string) (*net.TCPConn, io.Reader, string) {
	t.Helper()
	c := dial(t, h.plan.Listeners[0].Address)
	_, _ = fmt.Fprintf(c, "CONNECT %s HTTP/1.1\r\n\r\n", target)
	r := bufio.NewReader(c)
	resp, err := http.ReadResponse(r, &http.Request{Method: http.MethodConnect}) //nolint:bodyclose // the rest is the tunnel
	if err != nil {
		t.Fatal(err)
	}
	return c, r, strings.TrimSpace(fmt.Sprintf("%d %s", resp.StatusCode, resp.Header.Get("mesh-error")))
}

func TestARefusedTunnelHasItsOwnReason(t *testing.T) {
	app := serveTCP(t, echo)
	h, _, _ := plainTunnel(t, app)
	h.keys = nil
	h.apply()
	for target, want := range map[string]string{app: "503 no-leaf", "a.example:443": "403 denied", "a.b.c.service.mesh:80": "503 unknown-destination"} {
		if _, _, got := askForTunnel(t, h, target); got != want {
			t.Errorf("CONNECT %s: %s, want %s", target, got, want)
		}
	}
}

func TestPlainBulkArrivesAndIsCounted(t *testing.T) {
	h, c, r := plainTunnel(t, serveTCP(t, echo))
	data := make([]byte, 8<<20)
	_, _ = rand.Read(data)
	go func() {
		_, _ = c.Write(data)
		_ = c.CloseWrite()
	}()
	if got, err := io.ReadAll(r); err != nil || !bytes.Equal(got, data) {
		t.Errorf("%d bytes came back, %v; want the %d that were sent", len(got), err, len(data))
	}
	if got := h.metric("mesh_tcp_bytes_total"); got != float64(2*len(data)) {
		t.Errorf("%v bytes were counted, want %d", got, 2*len(data))
	}
}

func TestPlainBulkIsCutByADeny(t *testing.T) {
	h, _, r := plainTunnel(t, serveTCP(t, func(c *net.TCPConn) { _, _ = io.Copy(c, rand.Reader) }))
	if _, err := io.CopyN(io.Discard, r, 4<<20); err != nil {
		t.Fatal(err)
	}
	h.plan.Policies = []proxy.Policy{{Service: h.plan.Policies[0].Service, Intentions: []intentions.Intention{*deny()}}}
	h.apply()
	if _, err := io.Copy(io.Discard, r); !errors.Is(err, syscall.ECONNRESET) {
		t.Errorf("the session ended with %v, want a reset", err)
	}
}
