package dataplane_test

import (
	"context"
	"io"
	"net"
	"net/http"
	"net/http/httptrace"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/dataplane"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/tests/testutil/check"
)

// repoint gives a's socket to a listener with another name, as the agent does, and applies the plan.
func (m *mesh) repoint(source string, to proxy.Cluster) dataplane.Applied {
	m.a.t.Helper()
	l := &m.a.plan.Listeners[0]
	socket := m.a.sockets[l.Name]
	delete(m.a.sockets, l.Name)
	l.Name, l.Source, l.Cluster = "upstream/"+source+"/"+to.Service.Name, service(source), to.Name
	m.a.sockets[l.Name], m.a.plan.Clusters = socket, []proxy.Cluster{to}
	return m.a.apply()
}

// namesCaller returns an application that responds with its own name and its caller's.
func namesCaller(name string) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		caller := r.Header.Get("X-Forwarded-Client-Cert")
		_, _ = io.WriteString(w, caller[strings.LastIndexByte(caller, '/')+1:]+">"+name)
	}
}

// postPooled sends a request that clients don't retry, and returns the status with the body, or the error. It fails the test if
// the request didn't use a pooled connection.
func postPooled(t *testing.T, c *http.Client, address string) string {
	t.Helper()
	ctx := httptrace.WithClientTrace(t.Context(), &httptrace.ClientTrace{GotConn: func(info httptrace.GotConnInfo) {
		if !info.Reused {
			t.Error("the pooled connection was closed")
		}
	}})
	res, err := c.Do(check.Must(http.NewRequestWithContext(ctx, http.MethodPost, "http://"+address+"/", strings.NewReader("x"))))
	if err != nil {
		return err.Error()
	}
	defer func() { _ = res.Body.Close() }()
	body, _ := io.ReadAll(res.Body)
	return res.Status[:4] + string(body)
}

func TestPooledConnectionsFollowARepoint(t *testing.T) {
	for name, test := range map[string]struct {
		source   string
		protocol catalog.Protocol
	}{
		"another service":    {"web", catalog.ProtocolHTTP},
		"another version":    {"web", catalog.ProtocolGRPC},
		"a TCP port":         {"web", catalog.ProtocolTCP},
		"a renamed identity": {"shop", catalog.ProtocolHTTP},
	} {
		for _, two := range []bool{false, true} {
			t.Run(name, func(t *testing.T) {
				m := newMesh(t, options{protocol: catalog.ProtocolHTTP, apps: []string{serveHTTP(t, namesCaller("api"))}, intention: allow()})
				serve := serveHTTP
				if test.protocol == catalog.ProtocolGRPC || test.protocol == catalog.ProtocolTCP && two {
					serve = serveHTTP2
				}
				orders := m.offer(test.source, "orders", test.protocol, serve(t, namesCaller("orders")))
				c := clientOf(t, two)
				same(t, "before", get(t, c, "GET", "http://"+m.upstream+"/", "").body, "web>api")

				// The servers haven't sent the new destination or the new certificate yet.
				same(t, "closed", m.repoint(test.source, proxy.Cluster{Name: "waiting", Service: orders.Service}).Closed, 0)
				got := make(chan string, 1)
				go func() { got <- postPooled(t, c, m.upstream) }()
				m.a.keys[0] = m.ca.leaf(t, service(test.source), time.Hour)
				m.repoint(test.source, orders)
				same(t, "after", <-got, "200 "+test.source+">orders")
				check.Eventually(t, "the request is counted for its source and destination", func() bool {
					return m.a.metric("mesh_requests_total", "source", "default/"+test.source, "destination", "default/orders") == 1
				})
			})
		}
	}
}

// A service keeps its name when an upstream moves to a peer mesh, or when the peer is removed. Only its trust domain changes.
func TestPooledConnectionRecordsDenialForCurrentMesh(t *testing.T) {
	m := newMesh(t, options{protocol: catalog.ProtocolHTTP, apps: []string{serveHTTP(t, ok)}, intention: allow()})
	cluster := &m.a.plan.Clusters[0]
	cluster.Denied, cluster.Endpoints = "no intention allows web to call api", nil
	m.a.apply()

	c := client(t)
	get(t, c, "GET", "http://"+m.upstream+"/", "")

	cluster.Service.TrustDomain = "site-b" + catalog.UnpairedSuffix
	cluster.Denied = "this mesh has no peering with a peer named site-b"
	m.a.apply()
	postPooled(t, c, m.upstream)

	var denials []flow.Record

	check.Eventually(t, "both denials are recorded", func() bool {
		denials = m.a.watches(flow.Query{Want: flow.Denials}).all().Records
		return len(denials) == 2
	})

	for _, denial := range denials {
		want := service("api")
		if denial.Method == http.MethodPost {
			want = cluster.Service
		}

		same(t, "the destination of the "+denial.Method, denial.Destination, want)
	}
}

func TestDenyClosesStreamAfterDeniedRequestToAnotherService(t *testing.T) {
	streaming := func(w http.ResponseWriter, r *http.Request) {
		_ = http.NewResponseController(w).Flush()
		<-r.Context().Done()
	}
	m := newMesh(t, options{protocol: catalog.ProtocolHTTP, apps: []string{serveHTTP(t, streaming)}, intention: allow()})
	api := m.a.plan.Clusters[0]

	c := clientOf(t, true)
	request := check.Must(http.NewRequestWithContext(t.Context(), http.MethodGet, "http://"+m.upstream+"/", nil))

	stream, err := c.Do(request)
	check.NoError(t, err)
	defer func() { _ = stream.Body.Close() }()

	orders := proxy.Cluster{Name: "web>orders:main", Service: service("orders"), Protocol: catalog.ProtocolHTTP, Denied: "denied"}
	same(t, "closed by the repoint", m.repoint("web", orders).Closed, 0)
	same(t, "the status of a new request", postPooled(t, c, m.upstream)[:3], "403")

	api.Denied, api.Endpoints = "denied", nil
	m.a.plan.Clusters = append(m.a.plan.Clusters, api)
	same(t, "closed by a deny of the stream's destination", m.a.apply().Closed, 1)
}

func TestRepointToAnEmptyServiceFailsInTheEnd(t *testing.T) {
	t.Parallel()

	m := newMesh(t, options{protocol: catalog.ProtocolHTTP, apps: []string{serveHTTP(t, ok)}, intention: allow()})
	c := client(t)
	get(t, c, "GET", "http://"+m.upstream+"/", "")
	m.repoint("web", proxy.Cluster{Name: "empty", Service: service("empty"), Protocol: catalog.ProtocolHTTP})
	if got := postPooled(t, c, m.upstream); !strings.HasPrefix(got, "503 no-healthy-instance") {
		t.Errorf("got %q", got)
	}
}

func TestSessionsStayThroughARepoint(t *testing.T) {
	m := newMesh(t, options{protocol: catalog.ProtocolTCP, apps: []string{serveTCP(t, echo)}, intention: allow()})
	old := dial(t, m.upstream)
	exchange(t, old, "before")
	orders := m.offer("web", "orders", catalog.ProtocolTCP, serveTCP(t, func(c *net.TCPConn) {
		_, _ = io.WriteString(c, "orders")
		_, _ = io.Copy(io.Discard, c)
	}))
	m.repoint("web", orders)
	same(t, "a new session", exchange(t, dial(t, m.upstream), "123456"), "orders")

	orders.Denied, orders.Endpoints = "denied", nil
	same(t, "closed by a deny of the new destination", m.repoint("web", orders).Closed, 1)
	same(t, "the old session", exchange(t, old, "after"), "after")
	m.intend(deny())
	m.b.apply()
	wantReset(t, old)
}

func TestRemovedUpstreamClosesIdleConnections(t *testing.T) {
	m := newMesh(t, options{protocol: catalog.ProtocolHTTP, apps: []string{serveHTTP(t, ok)}, intention: allow()})
	res, _, r := rawly(t, m.upstream, "GET / HTTP/1.1\r\nHost: api\r\n\r\n")
	_, _ = io.Copy(io.Discard, res.Body)
	_ = res.Body.Close()
	m.a.plan.Listeners = nil
	same(t, "reset", m.a.apply().Closed, 0)
	if rest, err := io.ReadAll(r); len(rest) > 0 || err != nil {
		t.Errorf("got %q, %v, want a clean close", rest, err)
	}
}

// TestTunnelFollowsItsPort: a client asks for a name and a number, and the port behind them is renamed.
func TestTunnelFollowsItsPort(t *testing.T) {
	m := newMesh(t, options{protocol: catalog.ProtocolHTTP, apps: []string{serveHTTP(t, ok)}, intention: allow()})
	lead := func(cluster string) {
		m.a.plan.Clusters[0].Name = cluster
		m.a.plan.Listeners[0].Destinations = []proxy.Destination{{Cluster: cluster, Ports: []uint16{80}}}
		m.a.apply()
	}
	m.a.plan.Listeners = []proxy.Listener{{Name: "forward", Kind: proxy.ListenForward, Address: m.a.socket("forward"), Source: service("web"), Network: "container"}}
	lead("web>api:old")
	tunnel, _, status := askForTunnel(t, m.a, "api.service.mesh:80")
	same(t, "CONNECT", status, "200")
	c := client(t)
	c.Transport = &http.Transport{DialContext: func(context.Context, string, string) (net.Conn, error) { return tunnel, nil }}
	get(t, c, "GET", "http://api/", "")
	lead("web>api:new")
	same(t, "after", postPooled(t, c, "api")[:3], "200")
}
