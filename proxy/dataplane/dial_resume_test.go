package dataplane_test

import (
	"bytes"
	"crypto/tls"
	"io"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/tests/testutil/check"
)

// ticketMesh is a mesh whose links pass through a relay, which records what each ClientHello says about tickets.
type ticketMesh struct {
	*mesh

	mu     sync.Mutex
	hellos []string
	// offersTo, unless it is empty, is the address that gets the handshakes with a ticket.
	offersTo string
}

func newTicketMesh(t *testing.T, protocol catalog.Protocol, app string) *ticketMesh {
	t.Helper()

	m := &ticketMesh{mesh: newMesh(t, options{protocol: protocol, apps: []string{app}, intention: allow(), limits: slowMachine})}
	m.a.plan.Clusters[0].Endpoints[0].Address = serveTCP(t, m.relay)
	m.a.apply()

	return m
}

// newResumingMesh returns a TCP mesh whose caller has a ticket, and no idle link.
func newResumingMesh(t *testing.T) *ticketMesh {
	t.Helper()

	m := newTicketMesh(t, catalog.ProtocolTCP, serveTCP(t, echo))
	m.hold(t, "request")
	m.hold(t, "offer")

	return m
}

func (m *ticketMesh) relay(near *net.TCPConn) {
	hello := make([]byte, 4<<10)
	size, _ := near.Read(hello)
	kind, address := "plain", m.port

	m.mu.Lock()
	if bytes.Contains(hello, []byte("mesh-ticket")) {
		kind = "request"
	}
	if bytes.Contains(hello, []byte("mesh-resume")) {
		kind = "offer"
	}
	if kind == "offer" && m.offersTo != "" {
		address = m.offersTo
	}
	m.hellos = append(m.hellos, kind)
	m.mu.Unlock()

	far, err := net.Dial("tcp", address)
	if err != nil {
		return
	}

	go func() {
		_, _ = io.Copy(far, io.MultiReader(bytes.NewReader(hello[:size]), near))
		_ = far.Close()
	}()

	_, _ = io.Copy(near, far)
}

func (m *ticketMesh) takeHellos() []string {
	m.mu.Lock()
	defer m.mu.Unlock()

	hellos := m.hellos
	m.hellos = nil

	return hellos
}

// hold opens a session, leaves it open, and checks which handshakes it took.
func (m *ticketMesh) hold(t *testing.T, hellos string) {
	t.Helper()
	same(t, "echo", exchange(t, dial(t, m.upstream), "hello"), "hello")
	same(t, "handshakes", strings.Join(m.takeHellos(), " "), hellos)
}

func (m *ticketMesh) wantNoFailures(t *testing.T) {
	t.Helper()

	for _, h := range []*host{m.a, m.b} {
		for _, name := range []string{"mesh_handshake_errors_total", "mesh_connections_refused_total", "mesh_ejections_total", "mesh_retries_total"} {
			same(t, name, h.metric(name), 0)
		}
	}
}

func TestTicketGrantsNoMoreThanAFullHandshake(t *testing.T) {
	revoke := func(h, of *host) { h.plan.Bundle = h.plan.Bundle.Revoke(ca.KeyOf(of.keys[0].Chain()[0])) }
	removeRoot := func(h *host) { h.plan.Bundle = newAuthority(t, trustDomain).bundle(t) }
	removeInstance := func(m *ticketMesh) {
		m.b.plan.Inbounds = nil
		m.b.apply()
		m.b.later(time.Minute) // for a few seconds, any handshake still reaches it
	}

	for name, test := range map[string]struct {
		change func(*ticketMesh)
		offers int
	}{
		"the caller is revoked":          {func(m *ticketMesh) { revoke(m.b, m.a) }, 1},
		"the destination is revoked":     {func(m *ticketMesh) { revoke(m.a, m.b) }, 0},
		"the caller's root is gone":      {func(m *ticketMesh) { removeRoot(m.b) }, 1},
		"the destination's root is gone": {func(m *ticketMesh) { removeRoot(m.a) }, 0},
		"the caller has no leaf":         {func(m *ticketMesh) { m.a.keys = nil }, 0},
		"the destination has no leaf":    {func(m *ticketMesh) { m.b.keys = nil }, 1},
		"the instance is removed":        {removeInstance, 1},
		"the call is denied":             {func(m *ticketMesh) { m.intend(deny()) }, 1},
	} {
		t.Run(name, func(t *testing.T) {
			m := newResumingMesh(t)
			test.change(m)
			m.a.apply()
			m.b.apply()
			wantRefused(t, m.upstream)

			offers := slices.DeleteFunc(m.takeHellos(), func(kind string) bool { return kind != "offer" })
			same(t, "tickets offered", len(offers), test.offers)
		})
	}
}

func TestTicketBelongsToOneSource(t *testing.T) {
	m := newResumingMesh(t)

	other := m.a.plan.Listeners[0]
	other.Name, other.Source = "other", service("other")
	other.Address = m.a.socket(other.Name)
	m.a.plan.Listeners = append(m.a.plan.Listeners, other)
	m.a.keys = append(m.a.keys, m.ca.leaf(t, other.Source, time.Hour))
	m.a.apply()

	wantRefused(t, other.Address)
	same(t, "the other service's handshake", m.takeHellos()[0], "request")
	m.hold(t, "offer")
}

func TestRenewalReplacesTheTicket(t *testing.T) {
	m := newResumingMesh(t)

	m.a.keys = []*ca.Leaf{m.ca.leaf(t, service("web"), 2*time.Hour)}
	m.a.apply()
	m.hold(t, "request")
	m.hold(t, "offer")

	m.b.keys = []*ca.Leaf{m.ca.leaf(t, service("api"), 2*time.Hour)}
	m.b.apply()
	m.hold(t, "offer request")
	m.hold(t, "offer")
	m.wantNoFailures(t)
}

func TestHandshakeThatDoesNotResumeCarriesNoData(t *testing.T) {
	for name, test := range map[string]struct {
		accepted   []string
		negotiated string
	}{
		"with frames": {link.Multiplexing{}.Accepted(), link.Kept},
		"like Envoy":  {[]string{link.TCP}, link.TCP},
	} {
		t.Run(name, func(t *testing.T) {
			m := newResumingMesh(t)
			config := &tls.Config{Certificates: []tls.Certificate{*m.b.keys[0].TLS()}, NextProtos: test.accepted}
			closed := make(chan struct{})

			replacement := serveTCP(t, func(c *net.TCPConn) {
				defer close(closed)

				conn := tls.Server(c, config)
				if data, err := io.ReadAll(conn); len(data) > 0 || err != nil {
					t.Errorf("got %q, %v, want a complete handshake and a normal close", data, err)
				}
				same(t, "protocol", conn.ConnectionState().NegotiatedProtocol, test.negotiated)
			})

			m.mu.Lock()
			m.offersTo = replacement
			m.mu.Unlock()

			m.hold(t, "offer request")
			<-closed
			m.wantNoFailures(t)
		})
	}
}

func TestOtherClientsGetNoTicket(t *testing.T) {
	m := newResumingMesh(t)
	config := m.callerConfig(link.TCP)
	cache := tls.NewLRUClientSessionCache(1)
	config.SessionTicketsDisabled, config.ClientSessionCache = false, cache

	exchange(t, tls.Client(dial(t, m.port), config), "hello")

	if _, ok := cache.Get(config.ServerName); ok {
		t.Error("the client got a ticket")
	}
}

// An HTTP pool would take a ticket for stale data.
func TestLinksForRequestsUseNoTickets(t *testing.T) {
	m := newTicketMesh(t, catalog.ProtocolHTTP, serveTCP(t, echo))
	check.Must(io.WriteString(dial(t, m.upstream), "GET / HTTP/1.1\r\nHost: api\r\n\r\n"))

	var hellos []string

	check.Eventually(t, "a link is dialed", func() bool {
		hellos = m.takeHellos()
		return len(hellos) > 0
	})
	same(t, "handshake", hellos[0], "plain")
}

func TestResumedLinkProvesRenewedCertificates(t *testing.T) {
	m := newTicketMesh(t, catalog.ProtocolTCP, serveTCP(t, echo))
	m.issue(m.ca, firstLife)
	m.hold(t, "request")

	resumed := dial(t, m.upstream)
	exchange(t, resumed, "before")
	same(t, "handshakes", strings.Join(m.takeHellos(), " "), "offer")

	m.renew(m.ca)
	m.a.later(pastFirst)
	m.b.later(pastFirst)
	same(t, "echo", exchange(t, resumed, "after"), "after")
}
