package dataplane_test

import (
	"bufio"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/proxyproto"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/l7test"
)

const tcpSite = `"listeners": [{"name": "tcp", "port": 1, "protocol": "tcp"}], "sites": [{"name": "a", "listeners": ["tcp"], "service": "api"}]`

func reportsClient(w http.ResponseWriter, r *http.Request) { _, _ = io.WriteString(w, r.RemoteAddr) }

// serveClientReport starts a TCP application that greets each client with the client's address.
func serveClientReport(t *testing.T) string {
	t.Helper()

	return serveTCP(t, func(c *net.TCPConn) { _, _ = fmt.Fprintln(c, c.RemoteAddr()) })
}

func readLine(t *testing.T, r io.Reader) string {
	t.Helper()

	return strings.TrimSpace(check.Must(bufio.NewReader(r).ReadString('\n')))
}

// isLocalhost reports whether an application would trust a client. A test machine without a network has only loopback addresses.
func isLocalhost(client string) bool {
	address := netip.MustParseAddrPort(client).Addr()
	networked := slices.ContainsFunc(check.Must(net.InterfaceAddrs()), func(a net.Addr) bool {
		own := netip.MustParsePrefix(a.String()).Addr()
		return own.Is4() && !own.IsLoopback()
	})

	return address == netip.MustParseAddr("127.0.0.1") || networked && address.IsLoopback()
}

// changePort changes the first port of the service api.
func (m *mesh) changePort(change func(*proxy.Inbound)) {
	m.b.plan.Inbounds = slices.Clone(m.b.plan.Inbounds)
	change(&m.b.plan.Inbounds[0])
	m.b.apply()
}

func TestGatewayRequestsAreNotLocalhost(t *testing.T) {
	t.Parallel()

	for _, protocol := range []catalog.Protocol{catalog.ProtocolAuto, catalog.ProtocolHTTP, catalog.ProtocolHTTP2} {
		t.Run(string(protocol), func(t *testing.T) {
			t.Parallel()

			e := newEntranceWith(t, shopSite(""), options{protocol: protocol, apps: []string{l7test.App(t, reportsClient)}, intention: allow()})

			// The same identity also calls as a service, so that both kinds of request share the links between the proxies.
			upstream := e.a.socket("direct")
			e.a.plan.Listeners = append(e.a.plan.Listeners, proxy.Listener{
				Name: "direct", Kind: proxy.ListenUpstream, Address: upstream, Source: service("web"), Cluster: e.a.plan.Clusters[0].Name,
			})
			e.a.apply()

			browser, caller := e.browser(1, 0), l7test.Client(t, 1)
			if protocol == catalog.ProtocolHTTP2 {
				caller = l7test.Client(t, 2)
			}

			visit := func(headers string) string {
				_, client := l7test.Do(t, browser, e.request("GET /"+headers, nil))
				return client
			}

			for _, headers := range []string{"", "|Connection: mesh-client", "|Mesh-Client: 127.0.0.1", "|Mesh-Client: "} {
				if client := get(t, caller, http.MethodGet, "http://"+upstream+"/", "").body; !isLocalhost(client) {
					t.Errorf("a service appears as %s, want localhost", client)
				}

				if client := visit(headers); isLocalhost(client) {
					t.Errorf("a gateway's client with the headers %q appears as %s", headers, client)
				}
			}

			e.changePort(func(in *proxy.Inbound) { in.Staged = true })

			if client := visit(""); isLocalhost(client) {
				t.Errorf("under an adoption stage, a gateway's client appears as %s", client)
			}

			e.changePort(func(in *proxy.Inbound) { in.IngressFromLocalhost = true })

			if client := visit(""); !isLocalhost(client) {
				t.Errorf("with ingress_from_localhost, a gateway's client appears as %s", client)
			}
		})
	}
}

func TestMirroredGatewayRequestsAreNotLocalhost(t *testing.T) {
	t.Parallel()

	clients := make(chan string, 2)
	app := l7test.App(t, func(_ http.ResponseWriter, r *http.Request) { clients <- r.RemoteAddr })
	e := newEntrance(t, shopSite(`, "rules": [{"match": {"path": "/"}, "mirror": {"service": "api"}}]`), app)

	e.expect(e.browser(1, 0), "GET /", "^200")
	check.Eventually(t, "the copy has arrived", func() bool { return len(clients) == 2 })

	for range 2 {
		if client := <-clients; isLocalhost(client) {
			t.Errorf("a request came from %s", client)
		}
	}
}

func TestGatewaySessionsAreNotLocalhost(t *testing.T) {
	t.Parallel()

	for name, change := range map[string]func(*proxy.Inbound){
		"default":        func(*proxy.Inbound) {},
		"multiplexed":    func(in *proxy.Inbound) { in.MultiplexSessions = true },
		"adoption stage": func(in *proxy.Inbound) { in.Staged = true },
		"external":       func(in *proxy.Inbound) { in.Outside = &proxy.Outside{Authority: in.Local} },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			e := newEntranceWith(t, tcpSite, options{protocol: catalog.ProtocolTCP, apps: []string{serveClientReport(t)}, intention: allow()})
			e.changePort(change)
			e.a.plan.Clusters[0].MultiplexSessions = e.b.plan.Inbounds[0].MultiplexSessions
			e.a.apply()

			for range 3 { // later sessions can reuse a link
				conn := dial(t, e.ports["1"])
				if client := readLine(t, conn); isLocalhost(client) {
					t.Errorf("a gateway's client appears as %s", client)
				}

				_ = conn.Close()
			}

			e.changePort(func(in *proxy.Inbound) { in.IngressFromLocalhost = true })

			if client := readLine(t, dial(t, e.ports["1"])); !isLocalhost(client) {
				t.Errorf("with ingress_from_localhost, a gateway's client appears as %s", client)
			}
		})
	}
}

func TestRequestsInGatewaySessionsAreNotLocalhost(t *testing.T) {
	t.Parallel()

	e := newEntrance(t, tcpSite, l7test.App(t, reportsClient))

	if client := get(t, l7test.Client(t, 1), http.MethodGet, "http://"+e.ports["1"]+"/", "").body; isLocalhost(client) {
		t.Errorf("a gateway's client appears as %s", client)
	}
}

func TestProxyHeaderOfGatewaySessionIsNotLocalhost(t *testing.T) {
	t.Parallel()

	e := newEntranceWith(t, tcpSite, options{protocol: catalog.ProtocolTCP, apps: []string{serveTCP(t, echo)}, intention: allow()})
	e.changePort(func(in *proxy.Inbound) { in.ProxyProtocol = true })

	const ipv4HeaderSize = 28

	echoed := make([]byte, ipv4HeaderSize)
	check.Must(io.ReadFull(dial(t, e.ports["1"]), echoed))

	header, _, err := proxyproto.Parse(echoed)
	if err != nil || header.From.Addr() != netip.MustParseAddr("192.0.0.8") {
		t.Errorf("got %v, %v, want the placeholder for a gateway that connects over loopback", header, err)
	}
}

func TestTraefikClientsAreNotLocalhost(t *testing.T) {
	t.Parallel()

	web := newConsulMesh(t, options{protocol: catalog.ProtocolHTTP, apps: []string{l7test.App(t, reportsClient)}, intention: allow()})
	if client := get(t, web.traefikClient(t), http.MethodGet, "http://api/", "").body; isLocalhost(client) {
		t.Errorf("a request came from %s", client)
	}

	web.changePort(func(in *proxy.Inbound) { in.Protocol, in.PreserveCallerAddress = catalog.ProtocolTCP, true })

	if client := get(t, web.traefikClient(t, "http/1.1"), http.MethodGet, "http://api/", "").body; isLocalhost(client) {
		t.Errorf("with preserve_caller_address, a request came from %s", client)
	}

	db := newConsulMesh(t, options{protocol: catalog.ProtocolTCP, apps: []string{serveClientReport(t)}, intention: allow()})

	conn := check.Must(db.dialAsTraefik())
	defer func() { _ = conn.Close() }()

	if client := readLine(t, conn); isLocalhost(client) {
		t.Errorf("a session came from %s", client)
	}
}

// Envoy recognizes a gateway by the first protocol that it offers; see proxy/xds.
func TestGatewayOffersItsSelectorFirst(t *testing.T) {
	t.Parallel()

	for want, protocol := range map[string]catalog.Protocol{
		"mesh-ingress/mesh-tcp": catalog.ProtocolTCP, "mesh-ingress/http/1.1": catalog.ProtocolHTTP, "mesh-ingress/h2": catalog.ProtocolHTTP2,
	} {
		var firstOffers sync.Map

		destination := serveTCP(t, func(c *net.TCPConn) {
			_ = tls.Server(c, &tls.Config{GetConfigForClient: func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
				firstOffers.Store(hello.SupportedProtos[0], true)
				return nil, io.EOF
			}}).HandshakeContext(t.Context())
		})

		e := newEntranceWith(t, tcpSite, options{protocol: protocol, apps: []string{serveTCP(t, echo)}, intention: allow()})
		e.a.plan.Clusters[0].Endpoints[0].Address = destination

		if protocol == catalog.ProtocolTCP {
			e.configure(tcpSite)
			wantRefused(t, e.ports["1"])
		} else {
			e.configure(shopSite(""))
			e.expect(e.browser(1, 0), "GET /", "^50")
		}

		check.Eventually(t, "the gateway has offered "+want, func() bool {
			_, offered := firstOffers.Load(want)
			return offered
		})
	}
}
