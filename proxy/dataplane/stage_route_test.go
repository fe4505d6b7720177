package dataplane_test

import (
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/dataplane"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestRoutes(t *testing.T) {
	eachPairing(t, func(t *testing.T, p pairing) { //nolint:thelper // it is the test
		m := p.mesh(t, `"settings": {"default_subset": "a"}, "rules": [
			{"match": {"path_prefix": "/old/"}, "to": [{"subset": "b"}], "rewrite": {"path_prefix": "/new/", "host": "inner"},
			 "request_headers": {"set": {"X-Set": "1"}, "add": {"X-Add": "2"}, "remove": ["x-gone"]},
			 "response_headers": {"set": {"X-Out": "3"}, "remove": ["Date"]}},
			{"match": {"path": "/moved"}, "redirect": {"host": "example.com", "path": "/here", "scheme": "https", "status": 308}},
			{"match": {"path": "/spill"}, "to": [{"subset": "c", "weight": 1000000}, {"subset": "b", "weight": 1}]},
			{"match": {"path": "/strict"}, "strict": true, "to": [{"subset": "c"}]},
			{"match": {"path": "/split"}, "sticky": {"cookie": "u"}, "to": [{"subset": "a", "weight": 1}, {"subset": "b", "weight": 1}]}]`,
			says("a"), func(w http.ResponseWriter, r *http.Request) {
				_, _ = fmt.Fprintln(w, "b", r.Host, r.URL, r.Header["X-Set"], r.Header["X-Add"], r.Header["X-Gone"], r.Header["X_gone"])
			})
		m.do("GET /", nil).want(t, 200, "a")
		got := m.do("GET /old/x?q=1", nil, "X-Set", "0", "X-Add", "1", "X-Gone", "1", "X_Gone", "1")
		got.want(t, 200, "b inner /new/x?q=1 [1] [1 2] [] []")
		same(t, "fields of the response", got.header.Get("X-Out")+got.header.Get("Date"), "3")
		got = m.do("POST /moved?q=1", strings.NewReader("x"))
		got.want(t, 308, "")
		same(t, "location", got.header.Get("Location"), "https://example.com/here?q=1")
		m.do("GET /spill", nil).want(t, 200, "b")
		m.do("GET /strict", nil).want(t, 503, "no-healthy-instance")
		versions := map[string]bool{}
		for user := range 20 {
			cookie := "u=" + strconv.Itoa(user)
			first := m.do("GET /split", nil, "Cookie", cookie).body
			m.do("GET /split", nil, "Cookie", cookie).want(t, 200, first)
			versions[first] = true
		}
		same(t, "versions in use", len(versions), 2)
	})
}

func TestOverrideAndStripping(t *testing.T) {
	leaks := func(name string) http.HandlerFunc {
		return func(w http.ResponseWriter, r *http.Request) {
			same(t, "mesh-source", strings.Join(r.Header.Values("Mesh-Source"), "|"), "default/web")
			r.Header.Del("Mesh-Source")
			for field := range r.Header {
				if strings.HasPrefix(field, "Mesh") || field == "Baggage" {
					t.Errorf("the application got %s", field)
				}
			}
			says(name)(w, r)
		}
	}
	m := pairing{}.mesh(t, `"settings": {"default_subset": "a"}`, leaks("a"), leaks("b"))
	header := []string{"Mesh-Route", "api=b", "Mesh-Mirror", "1", "Mesh-Timeout", "0n", "Mesh-Retry", "1", "Baggage", "mesh-id=7"}
	m.do("GET /", nil, header...).want(t, 200, "a")
	same(t, "stripped", m.a.metric("mesh_headers_stripped_total"), 4)
	m.route(`"settings": {"default_subset": "a"}, "override": true`)
	m.do("GET /", nil, header...).want(t, 200, "b")
}

// offer gives b another service, and returns its cluster for a source.
func (m *mesh) offer(source, name string, protocol catalog.Protocol, app string) proxy.Cluster {
	id, sni := service(name), proxy.ServerName("main", name, name, catalog.DefaultNamespace)
	m.b.keys = append(m.b.keys, m.ca.leaf(m.b.t, id, time.Hour))
	m.b.plan.Inbounds = append(m.b.plan.Inbounds, proxy.Inbound{ServerName: sni, Service: id, Instance: name, Port: "main", Protocol: protocol, Local: app})
	m.b.plan.Policies = append(m.b.plan.Policies, proxy.Policy{
		Service: flow.Service(id), Intentions: []intentions.Intention{{Source: source, Destination: name, Action: intentions.Allow}},
	})
	m.b.apply()
	return proxy.Cluster{
		Name: proxy.ClusterName(flow.Service(service(source)), flow.Service(id), "main"), Service: id, Port: "main", Protocol: protocol,
		Endpoints: []proxy.Endpoint{{Instance: name, Node: "vm-b", Address: m.port, ServerName: sni}},
	}
}

// TestAnotherService: it may speak another version of HTTP, also if a request moves there after its first attempt.
func TestAnotherService(t *testing.T) {
	eachPairing(t, func(t *testing.T, p pairing) { //nolint:thelper // it is the test
		m := p.mesh(t, "", nil)
		protocol, serve := catalog.ProtocolHTTP2, serveHTTP2
		if p.app2 {
			protocol, serve = catalog.ProtocolHTTP, serveHTTP
		}
		m.a.plan.Clusters = append(m.a.plan.Clusters, m.offer("web", "spare", protocol, serve(t, repeats)))
		m.route(`"settings": {"failover": [{"service": "spare"}]}, "rules": [{"match": {"path": "/spare"}, "to": [{"service": "spare"}]}],
			"others": [{"service": "default/spare", "port": "main", "default": true}]`)
		for range 8 {
			m.do("POST /", strings.NewReader("body")).want(t, 200, "body")
		}
		check.Eventually(t, "they count for spare", func() bool { return m.a.metric("mesh_requests_total", "destination", "default/spare") == 8 })
		m.a.plan.Clusters[1].Denied, m.a.plan.Clusters[1].Endpoints = "no intention allows web to call spare", nil
		m.a.apply()
		denied := m.do("GET /spare", nil)
		denied.want(t, 403, "denied")
		same(t, "the response names the route's target", strings.Contains(denied.body, "spare"), false)
	})
}

func TestRouteOfSessions(t *testing.T) {
	named := func(name string) string {
		return serveTCP(t, func(c *net.TCPConn) {
			_, _ = c.Read(make([]byte, 1))
			_, _ = io.WriteString(c, name)
			echo(c)
		})
	}
	m := newMesh(t, options{protocol: catalog.ProtocolTCP, apps: []string{named("a"), named("b"), named("c")}, intention: allow()})
	m.route(`"settings": {"max_connection_age": "5m"}, "rules": [{"to": [{"subset": "a", "weight": 1}, {"subset": "c", "weight": 1}]}]`)
	seen := map[string]int{}
	for range 30 {
		seen[exchange(t, dial(t, m.upstream), "?")]++
	}
	same(t, "instances", fmt.Sprint(slices.Sorted(maps.Keys(seen))), "[a c]")
	for i, age := range []time.Duration{3 * time.Minute, 6 * time.Minute} {
		dataplane.Sweep(t.Context(), m.a.plane, time.Now().Add(age))
		same(t, "too old", m.a.metric("mesh_connections_cut_total", "reason", "max-connection-age"), float64(30*i))
	}
}

func TestMirror(t *testing.T) {
	eachPairing(t, func(t *testing.T, p pairing) { //nolint:thelper // it is the test
		copies, answer := make(chan string, 8), make(chan struct{})
		m := p.mesh(t, `"rules": [{"to": [{"subset": "a"}], "mirror": {"subset": "b", "methods": ["GET", "PUT"], "request_headers": {"set": {"x-copy": "y"}}}}]`,
			repeats, func(w http.ResponseWriter, r *http.Request) {
				body, _ := io.ReadAll(r.Body)
				copies <- r.Method + r.Host + r.URL.String() + r.Header.Get("Mesh-Mirror") + r.Header.Get("X-Copy") + string(body)
				<-answer
				w.WriteHeader(http.StatusInternalServerError)
			})
		m.do("POST /", strings.NewReader("no")).want(t, 200, "no")
		m.do("PUT /", strings.NewReader(textOf(100_000))).want(t, 200, textOf(100_000))
		for method, body := range map[string]string{"GET": "", "PUT": textOf(30_000)} {
			m.do(method+" /x?y", strings.NewReader(body)).want(t, 200, body)
			same(t, "the copy is alike", <-copies == method+m.upstream+"/x?y1y"+body, true)
		}
		close(answer)
		check.Eventually(t, "the copies are counted", func() bool {
			return m.a.metric("mesh_mirror_requests_total", "class", "5xx") == 2 && m.b.metric("mesh_mirror_received_total") == 2
		})
		same(t, "dropped", m.a.metric("mesh_mirror_requests_total", "class", "dropped"), 1)
		same(t, "failures", m.a.metric("mesh_requests_total", "class", "5xx")+m.b.metric("mesh_requests_total", "class", "5xx"), 0)
	})
}

func TestFaults(t *testing.T) {
	eachPairing(t, func(t *testing.T, p pairing) { //nolint:thelper // it is the test
		m := p.mesh(t, "", says("ok"), says("ok"))
		drill := func(rule string, lasts time.Duration) {
			m.route(`"settings": {"retry": {"on": ["503", "reset", "timeout"], "backoff": "1ms..1ms"}}, "rules": [{` + rule + `}],
				"fault_ends": {"0": "` + time.Now().Add(lasts).Format(time.RFC3339) + `"}`)
		}
		for _, tt := range []struct {
			rule    string
			status  int
			body    string
			retries float64
		}{
			{`"fault": {"status": 503}`, 503, "injected", 2},
			{`"fault": {"status": 418, "delay": "1ms"}`, 418, "injected", 0},
			{`"fault": {"reset": true}`, 502, "upstream-reset", 2},
			{`"fault": {"delay": "1ms"}`, 200, "ok", 0},
			{`"fault": {"delay": "1h"}, "timeouts": {"per_try": "5ms"}`, 504, "timeout", 2},
		} {
			drill(tt.rule, time.Hour)
			before := m.a.metric("mesh_retries_total")
			m.do("PUT /", strings.NewReader("x")).want(t, tt.status, tt.body)
			same(t, tt.rule, m.a.metric("mesh_retries_total")-before, tt.retries)
		}
		drill(`"fault": {"grpc_status": "aborted"}`, time.Hour)
		same(t, "gRPC", m.grpc("/").header.Get("Grpc-Status"), "10")
		drill(`"fault": {"status": 503}`, -time.Hour)
		m.do("GET /", nil).want(t, 200, "ok")
		same(t, "ejections", m.a.metric("mesh_ejections_total"), 0)

		drill(`"fault": {"delay": "1h"}`, time.Hour)
		before, waits := m.a.metric("mesh_faults_total"), make(chan answer)
		go func() { waits <- m.do("POST /", nil) }()
		check.Eventually(t, "it waits", func() bool { return m.a.metric("mesh_faults_total") > before })
		m.a.stop() // which the delay must not hold up
		same(t, "served", (<-waits).status == 200, false)
	})
}

func TestOwnErrorsFitTheClient(t *testing.T) {
	eachPairing(t, func(t *testing.T, p pairing) { //nolint:thelper // it is the test
		m := p.mesh(t, `"rules": [{"to": [{"subset": "b"}], "response_headers": {"add": {"access-control-allow-origin": "*"}}}]`, says("a"))
		for sent, want := range map[string]string{"text/xml": "text/plain; charset=utf-8", "application/grpc-web+proto": "application/grpc-web+proto"} {
			got := m.do("POST /", nil, "Content-Type", sent).header
			same(t, "error", got.Get("Mesh-Error"), "no-healthy-instance")
			same(t, "content type", got.Get("Content-Type"), want)
			same(t, "the rule's header", strings.Join(got.Values("Access-Control-Allow-Origin"), ","), "*")
		}
	})
}

func TestOpaquePathsPassWhereNoRuleReadsThem(t *testing.T) {
	eachPairing(t, func(t *testing.T, p pairing) { //nolint:thelper // it is the test
		m := p.mesh(t, "", func(w http.ResponseWriter, r *http.Request) { flush(w, r.RequestURI) })
		for rule, passes := range map[string]bool{
			``: true,
			`{"match": {"path_prefix": "/"}, "rewrite": {"host": "b"}}`:          true,
			`{"match": {"path_prefix": "/"}, "rewrite": {"path_prefix": "/b/"}}`: false,
			`{"match": {"path_prefix": "/b"}}`:                                   false,
			`{"match": {"path_regex": "/b"}}`:                                    false,
			`{"match": {"path": "/b"}}`:                                          false,
		} {
			m.route(`"rules": [` + rule + `]`)
			for _, path := range []string{"/caf%E9", "/a%252F..%252Fb", "/a%0Ab", "/CORP%5Cjdoe", "/a%5cb"} {
				if got := m.do("GET "+path, nil); passes {
					got.want(t, 200, path)
				} else {
					same(t, rule+path, got.header.Get("Mesh-Error"), "bad-request")
				}
			}
			same(t, "a traversal", m.do("GET /a/..%5Cb", nil).header.Get("Mesh-Error"), "bad-request")
		}
	})
}
