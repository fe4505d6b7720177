package dataplane_test

import (
	"bufio"
	"crypto/tls"
	"io"
	"net"
	"net/http"
	"testing"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/dataplane"
	"github.com/meshd/meshd/proxy/meshlink"
	"github.com/meshd/meshd/proxy/sock"
	"github.com/meshd/meshd/proxy/tlsrecord"
	"github.com/meshd/meshd/tests/testutil/check"
)

// In these tests, first certificates last for firstLife, renewed ones for an hour, and pastFirst is a time in between.
const firstLife, pastFirst = 20 * time.Minute, 30 * time.Minute

// issue gives both hosts new certificates.
func (m *mesh) issue(by *authority, ttl time.Duration) {
	m.a.t.Helper()
	m.a.keys, m.b.keys = []*ca.Leaf{by.leaf(m.a.t, service("web"), ttl)}, []*ca.Leaf{by.leaf(m.b.t, service("api"), ttl)}
	m.a.apply()
	m.b.apply()
}

// renew issues certificates that outlast pastFirst, and waits until every connection has switched to them.
func (m *mesh) renew(by *authority) {
	m.a.t.Helper()
	m.issue(by, time.Hour)
	check.Eventually(m.a.t, "both sides have proved their new certificates", func() bool {
		m.a.later(0)
		m.b.later(0)
		at := time.Now().Add(pastFirst)
		return dataplane.Expiring(m.a.plane, at)+dataplane.Expiring(m.b.plane, at) == 0
	})
}

// callerConfig returns the TLS configuration of a stand-in for web's proxy.
func (m *mesh) callerConfig(alpn ...string) *tls.Config {
	return &tls.Config{
		ServerName: m.b.plan.Inbounds[0].ServerName, NextProtos: alpn, Certificates: []tls.Certificate{*m.a.keys[0].TLS()},
		InsecureSkipVerify: true, MinVersion: tls.VersionTLS13,
	}
}

// dialDirectly connects to the mesh port with crypto/tls, which fails on any frame. It stands in for Envoy.
func (m *mesh) dialDirectly(t *testing.T, alpn ...string) *tls.Conn {
	t.Helper()
	return tls.Client(dial(t, m.port), m.callerConfig(alpn...))
}

// ticks is the pace of an application that sends one byte whenever the test asks for one.
type ticks chan struct{}

func (c ticks) send(w io.Writer, flush func()) {
	for range c {
		_, _ = w.Write([]byte("x"))
		flush()
	}
}

func (c ticks) handle(w http.ResponseWriter, _ *http.Request) {
	flush := func() { _ = http.NewResponseController(w).Flush() }
	w.Header().Set("Content-Type", "text/event-stream")
	flush()
	c.send(w, flush)
}

// longLived is a kind of session. Its application sends a byte for each tick.
type longLived struct {
	protocol catalog.Protocol
	serve    func(t *testing.T, c ticks) string
	open     func(t *testing.T, address string) io.Reader
}

func longLivedKinds() map[string]longLived {
	tcp := func(t *testing.T, c ticks) string {
		t.Helper()
		return serveTCP(t, func(conn *net.TCPConn) { c.send(conn, func() {}) })
	}
	stream := func(two bool) func(*testing.T, string) io.Reader {
		return func(t *testing.T, address string) io.Reader {
			t.Helper()
			res := check.Must(clientOf(t, two).Get("http://" + address + "/")) //nolint:bodyclose // in the cleanup
			t.Cleanup(func() { _ = res.Body.Close() })
			return res.Body
		}
	}
	return map[string]longLived{
		"TCP": {catalog.ProtocolTCP, tcp, func(t *testing.T, address string) io.Reader { t.Helper(); return dial(t, address) }},
		"half-closed TCP": {catalog.ProtocolTCP, tcp, func(t *testing.T, address string) io.Reader {
			t.Helper()
			c := dial(t, address)
			check.NoError(t, c.CloseWrite())
			return c
		}},
		"event stream":  {catalog.ProtocolHTTP, func(t *testing.T, c ticks) string { t.Helper(); return serveHTTP(t, c.handle) }, stream(false)},
		"HTTP/2 stream": {catalog.ProtocolGRPC, func(t *testing.T, c ticks) string { t.Helper(); return serveHTTP2(t, c.handle) }, stream(true)},
		"WebSocket": {catalog.ProtocolHTTP, func(t *testing.T, c ticks) string {
			t.Helper()
			return serveTCP(t, func(conn *net.TCPConn) {
				if _, err := http.ReadRequest(bufio.NewReader(conn)); err == nil {
					_, _ = io.WriteString(conn, "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"+
						"Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n\r\n")
					c.send(conn, func() {})
				}
			})
		}, func(t *testing.T, address string) io.Reader {
			t.Helper()
			res, _, r := rawly(t, address, "GET / HTTP/1.1\r\nHost: api\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"+ //nolint:bodyclose // it has none
				"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n")
			same(t, "status", res.StatusCode, http.StatusSwitchingProtocols)
			return r
		}},
	}
}

func TestSessionsOutliveTheirFirstCertificates(t *testing.T) {
	for name, kind := range longLivedKinds() {
		t.Run(name, func(t *testing.T) {
			pace := make(ticks, 1)
			defer close(pace)
			m := newMesh(t, options{protocol: kind.protocol, apps: []string{kind.serve(t, pace)}, intention: allow()})
			m.issue(m.ca, firstLife)
			pace <- struct{}{}
			session, first := kind.open(t, m.upstream), []ca.Hash{ca.KeyOf(m.a.keys[0].Chain()[0]), ca.KeyOf(m.b.keys[0].Chain()[0])}
			check.Must(io.ReadFull(session, make([]byte, 1)))
			alive := func() bool {
				pace <- struct{}{}
				_, err := io.ReadFull(session, make([]byte, 1))
				return err == nil
			}
			m.renew(m.ca)
			for _, h := range []*host{m.a, m.b} {
				h.plan.Bundle = h.plan.Bundle.Revoke(first...)
				h.apply()
				h.later(pastFirst)
				same(t, "cut", h.metric("mesh_connections_cut_total"), 0)
			}
			same(t, "alive after the first certificates have expired and were revoked", alive(), true)
			m.b.plan.Bundle = m.b.plan.Bundle.Revoke(ca.KeyOf(m.a.keys[0].Chain()[0]))
			same(t, "closed by revoking the newest certificate", m.b.apply().Closed, 1)
			same(t, "alive after that", alive(), false)
		})
	}
}

func TestFlowKeepsItsAddressAcrossARenewal(t *testing.T) {
	app, socket := check.Must(net.ListenPacket("udp", "127.0.0.1:0")), check.Must(net.ListenUDP("udp", &net.UDPAddr{IP: net.IPv4(127, 0, 0, 1)}))
	defer func() { _, _ = app.Close(), socket.Close() }()
	m := newMesh(t, options{protocol: catalog.ProtocolUDP, apps: []string{app.LocalAddr().String()}, intention: allow()})
	m.a.sockets["udp"] = check.Must(socket.File())
	l := &m.a.plan.Listeners[0]
	l.Name, l.Kind, l.Address = "udp", proxy.ListenDatagram, socket.LocalAddr().String()
	m.issue(m.ca, firstLife)
	client := check.Must(net.Dial("udp", l.Address))
	defer func() { _ = client.Close() }()
	check.NoError(t, app.SetDeadline(time.Now().Add(check.Timeout)))
	sender := func() string {
		check.Must(client.Write([]byte("x")))
		_, from, err := app.ReadFrom(make([]byte, 8))
		check.NoError(t, err)
		return from.String()
	}
	before := sender()
	m.renew(m.ca)
	m.a.later(pastFirst)
	m.b.later(pastFirst)
	same(t, "the sender's address", sender(), before)
}

func TestRootRotationFollowsTheNewestProof(t *testing.T) {
	m := newMesh(t, options{protocol: catalog.ProtocolTCP, apps: []string{serveTCP(t, echo)}, intention: allow()})
	next, hosts := newAuthority(t, trustDomain), []*host{m.a, m.b}
	for _, h := range hosts {
		h.plan.Bundle, h.plan.Leaving = m.ca.bundle(t).Merge(next.bundle(t)), ca.KeyOf(m.ca.root)
	}
	m.issue(m.ca, firstLife)
	c := dial(t, m.upstream)
	exchange(t, c, "under the old root")
	same(t, "connections that need the old root", m.a.plane.Leaving()+m.b.plane.Leaving(), 2)
	m.renew(next)
	for _, h := range hosts {
		same(t, "connections that need the old root", h.plane.Leaving(), 0)
		h.plan.Bundle, h.plan.Leaving = next.bundle(t), ca.Hash{}
		same(t, "closed by removing the old root", h.apply().Closed, 0)
	}
	exchange(t, c, "under the new root")
	m.a.plan.Bundle = m.ca.bundle(t)
	same(t, "closed by removing the new root", m.a.apply().Closed, 1)
	wantReset(t, c)
}

func TestHostThatCannotRenewIsCutOff(t *testing.T) {
	for _, callerRenews := range []bool{false, true} {
		m := newMesh(t, options{protocol: catalog.ProtocolTCP, apps: []string{serveTCP(t, echo)}, intention: allow()})
		m.issue(m.ca, firstLife)
		c := dial(t, m.upstream)
		exchange(t, c, "before")
		healthy, stuck := m.b, m.a
		if callerRenews {
			healthy, stuck = m.a, m.b
		}
		healthy.keys = []*ca.Leaf{m.ca.leaf(t, healthy.keys[0].ID(), time.Hour)}
		healthy.apply()
		healthy.later(0)
		check.Eventually(t, "one side has renewed", func() bool { return stuck.metric("mesh_certificate_proofs_total", "result", "accepted") == 1 })
		healthy.later(pastFirst)
		wantReset(t, c)
		same(t, "cut", healthy.metric("mesh_connections_cut_total", "reason", string(dataplane.ReasonExpired)), 1)
	}
}

// The owner of a revoked key gets a new certificate at once, which can be before the other host learns of the revocation.
func TestRevocationThatArrivesLateClosesTheLink(t *testing.T) {
	for _, revokedSide := range []string{"caller", "destination"} {
		t.Run(revokedSide, func(t *testing.T) {
			m := newMesh(t, options{protocol: catalog.ProtocolTCP, apps: []string{serveTCP(t, echo)}, intention: allow()})
			session := dial(t, m.upstream)
			exchange(t, session, "before")

			owner, other := m.a, m.b
			if revokedSide == "destination" {
				owner, other = m.b, m.a
			}
			revoked := ca.KeyOf(owner.keys[0].Chain()[0])

			owner.plan.Bundle = owner.plan.Bundle.Revoke(revoked)
			owner.keys = []*ca.Leaf{m.ca.leaf(t, owner.keys[0].ID(), time.Hour)}
			owner.apply()

			// Frames are ordered with data, so these round trips would complete a renewal.
			for range 100 {
				owner.later(0)
				exchange(t, session, "meanwhile")
			}

			other.plan.Bundle = other.plan.Bundle.Revoke(revoked)
			if closed := other.apply().Closed; closed != 1 {
				t.Fatalf("the revocation closed %d connections, want 1", closed)
			}
			wantReset(t, session)
		})
	}
}

// credulous is the meshlink.Trust of a test that plays the caller's proxy.
type credulous struct{}

func (credulous) PeerRenewed(ca.Chain) error { return nil }
func (credulous) OwnRenewed(*ca.Leaf)        {}
func (credulous) ProofRejected(error)        {}

func TestRenewedCertificateIsVerifiedLikeAHandshake(t *testing.T) {
	for name, renewed := range map[string]func(m *mesh) *ca.Leaf{
		"valid":            func(m *mesh) *ca.Leaf { return m.ca.leaf(t, service("web"), time.Hour) },
		"another identity": func(m *mesh) *ca.Leaf { return m.ca.leaf(t, service("api"), time.Hour) },
		"another root":     func(*mesh) *ca.Leaf { return newAuthority(t, trustDomain).leaf(t, service("web"), time.Hour) },
		"expired":          func(m *mesh) *ca.Leaf { return m.ca.leaf(t, service("web"), -time.Second) },
		"revoked": func(m *mesh) *ca.Leaf {
			leaf := m.ca.leaf(t, service("web"), time.Hour)
			m.b.plan.Bundle = m.b.plan.Bundle.Revoke(ca.KeyOf(leaf.Chain()[0]))
			m.b.apply()
			return leaf
		},
	} {
		t.Run(name, func(t *testing.T) {
			m := newMesh(t, options{protocol: catalog.ProtocolTCP, apps: []string{serveTCP(t, echo)}, intention: allow()})
			m.a.keys = []*ca.Leaf{m.ca.leaf(t, service("web"), firstLife)}
			conn, state, err := tlsrecord.Client(t.Context(), sock.New(dial(t, m.port)), m.callerConfig("mesh-link-tcp/2"))
			check.NoError(t, err)
			link := check.Must(meshlink.New(conn, &state, meshlink.Config{Role: meshlink.Caller, Sessions: true, Trust: credulous{}}))
			session := link.Open(meshlink.Open{})
			link.Renew(renewed(m), time.Now())
			check.Eventually(t, "the proof has a result", func() bool {
				exchange(t, session, "x")
				return m.b.metric("mesh_certificate_proofs_total") == 1
			})
			exchange(t, session, "until the old deadline")
			if m.b.later(pastFirst); name == "valid" {
				exchange(t, session, "beyond it")
				return
			}
			same(t, "rejected", m.b.metric("mesh_certificate_proofs_total", "result", "rejected"), 1)
			same(t, "cut", m.b.metric("mesh_connections_cut_total", "reason", string(dataplane.ReasonExpired)), 1)
			if _, err := io.ReadAll(session); err == nil {
				t.Error("the session ended normally")
			}
		})
	}
}

// unframedProtocols returns the ALPN protocols for TCP of proxies that have no frames.
func unframedProtocols() map[string][]string {
	return map[string][]string{"with a receipt": {"mesh-tcp-receipt", "mesh-tcp"}, "Envoy": {"mesh-tcp"}}
}

func TestUnframedCallerGetsNoFrames(t *testing.T) {
	for name, alpn := range unframedProtocols() {
		m := newMesh(t, options{protocol: catalog.ProtocolTCP, apps: []string{serveTCP(t, echo)}, intention: allow()})
		m.issue(m.ca, firstLife)
		c := m.dialDirectly(t, alpn...)
		check.NoError(t, c.HandshakeContext(t.Context()))
		if same(t, name+" negotiated", c.ConnectionState().NegotiatedProtocol, alpn[0]); len(alpn) > 1 {
			check.Must(io.ReadFull(c, make([]byte, 1))) // the receipt
		}
		exchange(t, c, "before")
		m.issue(m.ca, time.Hour)
		m.b.later(0)
		same(t, name+" got", exchange(t, c, "after"), "after")
		m.b.later(pastFirst)
		wantReset(t, c)
	}
}

// TestUnframedDestinationGetsNoFrames uses crypto/tls as a stand-in for the other proxy.
func TestUnframedDestinationGetsNoFrames(t *testing.T) {
	for name, alpn := range unframedProtocols() {
		m := newMesh(t, options{protocol: catalog.ProtocolTCP, apps: []string{serveTCP(t, echo), serveTCP(t, echo)}, intention: allow()})
		config := &tls.Config{
			Certificates: []tls.Certificate{*m.b.keys[0].TLS()}, NextProtos: alpn, ClientAuth: tls.RequireAnyClientCert, MinVersion: tls.VersionTLS13,
		}
		unframed := serveTCP(t, func(raw *net.TCPConn) {
			c := tls.Server(raw, config)
			if c.Handshake() == nil && c.ConnectionState().NegotiatedProtocol == "mesh-tcp-receipt" {
				_, _ = c.Write([]byte{1})
			}
			if _, err := io.Copy(c, c); err == nil {
				_ = c.Close()
			}
		})
		for i := range 2 {
			m.a.plan.Clusters[0].Endpoints[i].Address = unframed
		}
		m.a.apply()
		for range 3 {
			c := dial(t, m.upstream)
			exchange(t, c, "before")
			m.issue(m.ca, time.Hour)
			m.a.later(0)
			if got, err := sendAll(c, "after"); got != "after" || err != nil {
				t.Errorf("%s: got %q, %v", name, got, err)
			}
		}
	}
}
