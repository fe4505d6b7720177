package dataplane_test

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/tests/testutil/check"
)

// pairing is the versions of HTTP of a client and of an application. Each has its own way to wait and to hold a body.
type pairing struct{ client2, app2 bool }

// eachPairing runs a test for each pairing of HTTP versions. make test leaves out the mixed ones, which TestVersionsOfHTTP covers.
func eachPairing(t *testing.T, test func(*testing.T, pairing)) {
	t.Helper()
	for name, p := range map[string]pairing{"1 to 1": {}, "1 to 2": {app2: true}, "2 to 1": {client2: true}, "2 to 2": {true, true}} {
		if check.Sampling() && p.client2 != p.app2 {
			continue
		}

		t.Run(name, func(t *testing.T) { test(t, p) })
	}
}

// routed is a mesh with a client. The instances of api are in the subsets a, b, c and so on, one in each.
type routed struct {
	*mesh
	t      *testing.T
	client *http.Client
}

// nobody returns an address that refuses connections, and that no other test can get meanwhile.
func nobody(t *testing.T) string {
	t.Helper()
	return dial(t, serveTCP(t, echo)).LocalAddr().String()
}

// mesh runs an instance for each handler; that of nil is dead.
func (p pairing) mesh(t *testing.T, plan string, apps ...http.HandlerFunc) *routed {
	t.Helper()
	o, serve := options{protocol: catalog.ProtocolHTTP, intention: allow()}, serveHTTP
	if p.app2 {
		o.protocol, serve = catalog.ProtocolHTTP2, serveHTTP2
	}
	for _, app := range apps {
		if app == nil {
			o.apps = append(o.apps, nobody(t))
		} else {
			o.apps = append(o.apps, serve(t, app))
		}
	}
	m := &routed{mesh: newMesh(t, o), t: t, client: clientOf(t, p.client2)}
	m.client.CheckRedirect = func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }
	m.route(plan)
	return m
}

// trafficPlan reads the members of a traffic.Plan.
func trafficPlan(tb testing.TB, members string) traffic.Plan {
	tb.Helper()
	plan := traffic.Plan{Source: flow.Service(service("web"))}
	d := json.NewDecoder(strings.NewReader("{" + members + "}"))
	d.DisallowUnknownFields()
	if err := d.Decode(&plan); err != nil {
		tb.Fatal(err)
	}
	plan.Settings.Subsets = map[string]map[string]string{"a": {}, "b": {}, "c": {}}
	return plan
}

// route puts a plan for api in force.
func (m *mesh) route(plan string) {
	cl := &m.a.plan.Clusters[0]
	cl.Traffic = trafficPlan(m.a.t, plan)
	for i := range cl.Endpoints {
		cl.Endpoints[i].Subsets = strings.TrimPrefix(cl.Endpoints[i].Instance, "api-")
	}
	m.a.apply()
}

func (m *mesh) callee(c traffic.Callee) {
	m.b.plan.Policies[0].Traffic = map[string]traffic.Callee{"main": c}
	m.b.apply()
}

// do sends "METHOD /path" with pairs of names and values. Trailers join the header. A broken response has the status 0.
func (m *routed) do(line string, body io.Reader, header ...string) answer {
	method, path, _ := strings.Cut(line, " ")
	req, err := http.NewRequestWithContext(m.t.Context(), method, "http://"+m.upstream+path, body)
	if err != nil {
		return answer{body: err.Error()}
	}
	for pair := range slices.Chunk(header, 2) {
		req.Header.Add(pair[0], pair[1])
	}
	res, err := m.client.Do(req)
	if err != nil {
		return answer{body: err.Error()}
	}
	defer func() { _ = res.Body.Close() }()
	data, err := io.ReadAll(res.Body)
	if err != nil {
		return answer{body: err.Error()}
	}
	maps.Copy(res.Header, res.Trailer)
	return answer{res.StatusCode, string(data), res.Header}
}

func (m *routed) grpc(path string, header ...string) answer {
	return m.do("POST "+path, bytes.NewReader(make([]byte, 5)), append(header, "Content-Type", "application/grpc")...)
}

// want checks the status, and how the body begins.
func (a answer) want(t *testing.T, status int, body string) {
	t.Helper()
	if a.status != status || !strings.HasPrefix(a.body, body) {
		t.Fatalf("got %d %.200q, want %d %.200q", a.status, a.body, status, body)
	}
}

func same[T comparable](t *testing.T, what string, got, want T) {
	t.Helper()
	if got != want {
		t.Errorf("%s: %v, want %v", what, got, want)
	}
}

func says(text string) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) { _, _ = io.WriteString(w, text) }
}

func repeats(w http.ResponseWriter, r *http.Request) {
	body, _ := io.ReadAll(r.Body)
	_, _ = w.Write(body)
}

func hangs(_ http.ResponseWriter, r *http.Request) {
	_, _ = io.Copy(io.Discard, r.Body)
	<-r.Context().Done()
}

func flush(w http.ResponseWriter, text string) {
	_, _ = io.WriteString(w, text)
	_ = http.NewResponseController(w).Flush()
}

// busyPlan uses every stage but mirror and fault for benchRequest.
const busyPlan = `"settings": {"timeouts": {"request": "30s", "per_try": "10s"}, "retry": {"on": ["5xx"], "methods": ["GET", "POST"]}}, "rules": [
	{"match": {"path": "/a"}}, {"match": {"path_regex": "/b/[0-9]+"}}, {"match": {"methods": ["DELETE"]}}, {"match": {"path_prefix": "/c"}},
	{"match": {"path_prefix": "/v1/"}, "rewrite": {"path_prefix": "/v2/"}, "sticky": {"header": "x-request-id"},
	 "to": [{"subset": "a", "weight": 9}, {"subset": "b", "weight": 1}],
	 "request_headers": {"set": {"x-a": "1"}, "remove": ["accept"]}, "response_headers": {"add": {"x-b": "1", "x-c": "2"}}}]`

func TestAllocationsOfTheChain(t *testing.T) {
	post := []byte("POST /v1/x HTTP/1.1\r\nHost: api\r\nBaggage: a=b,mesh-id=1\r\nContent-Length: 4\r\n\r\nbody")
	for name, plan := range map[string]string{"no route": "", "route": busyPlan} {
		for _, upgrade := range []bool{false, true} {
			m := newMesh(t, options{protocol: catalog.ProtocolHTTP, apps: []string{benchApp(t), benchApp(t)}, intention: allow()})
			m.a.plan.Clusters[0].Upgrade = upgrade
			m.route(plan)
			m.b.plan.Clusters = m.a.plan.Clusters // with an upstream, api gets baggage
			m.b.plan.Listeners = append(m.b.plan.Listeners, proxy.Listener{
				Name: "up", Kind: proxy.ListenUpstream, Address: m.b.socket("up"), Source: service("api"), Cluster: m.b.plan.Clusters[0].Name,
			})
			m.callee(traffic.Callee{Follow: true})
			c := newBenchClient(t, m.upstream)
			const pairs = 50
			per := check.Allocations(2*pairs, func() {
				for range pairs {
					c.do()
					_, _ = c.c.Write(post)
					c.receive()
				}
			})
			t.Logf("%s, upgrade %t: %.3f allocations per request", name, upgrade, per)
			if per > mallocsPerRequest {
				t.Errorf("at most %.1f are accepted", mallocsPerRequest)
			}
		}
	}
}

// BenchmarkChain is for profiles of a request with and without a route.
func BenchmarkChain(b *testing.B) {
	for name, plan := range map[string]string{"plain": "", "route": busyPlan} {
		b.Run(name, func(b *testing.B) {
			m := newMesh(b, options{protocol: catalog.ProtocolHTTP, apps: []string{benchApp(b), benchApp(b)}, intention: allow()})
			m.route(plan)
			for c := newBenchClient(b, m.upstream); b.Loop(); {
				c.do()
			}
		})
	}
}

// TestChainUnderStress: whatever ends attempts and changes routes, no body is mixed up, and no POST arrives twice.
func TestChainUnderStress(t *testing.T) {
	text := textOf(100_000)
	eachPairing(t, func(t *testing.T, p pairing) { //nolint:thelper // it is the test
		var seen sync.Map
		moody := func(w http.ResponseWriter, r *http.Request) {
			if _, twice := seen.LoadOrStore(r.URL.Path, true); twice && r.Method == http.MethodPost {
				t.Errorf("%s came twice", r.URL.Path)
			}
			switch rand.N(12) {
			case 0:
				w.WriteHeader(http.StatusServiceUnavailable) // before the body
			case 1:
				panic(http.ErrAbortHandler)
			case 2:
				<-time.After(rand.N(60 * time.Millisecond))
				fallthrough
			default:
				repeats(w, r)
			}
		}
		m := p.mesh(t, "", moody, moody, nil)
		m.callee(traffic.Callee{Follow: true})
		rules := []string{
			`{}`, `{"timeouts": {"per_try": "30ms"}}`, `{"mirror": {"subset": "b", "methods": ["PUT"]}}`,
			`{"fault": {"percent": 30, "delay": "1ms", "reset": true}}`, `{"to": [{"subset": "a", "weight": 1}, {"subset": "c", "weight": 1}]}`,
		}
		var clients sync.WaitGroup
		var sent, served atomic.Int64
		var planning sync.Mutex
		for range 6 {
			clients.Go(func() {
				for range 60 {
					n := sent.Add(1)
					if n%10 == 1 {
						planning.Lock()
						m.route(`"settings": {"retry": {"on": ["5xx"], "backoff": "1ms..2ms"}}, "fault_ends": {"0": "2200-01-01T00:00:00Z"},
							"rules": [` + rules[rand.N(len(rules))] + `]`)
						planning.Unlock()
					}
					body := text[n:][:rand.N(90_000)]
					got := m.do(fmt.Sprint([]string{"PUT /", "POST /"}[n%2], n), strings.NewReader(body))
					if got.status == 200 {
						served.Add(1)
						same(t, "the body is whole", got.body == body, true)
					}
					same(t, "it hangs", strings.Contains(got.body, "Client.Timeout"), false)
				}
			})
		}
		clients.Wait()
		same(t, "many were served", served.Load() > sent.Load()/3, true)
	})
}
