package dataplane_test

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/tracing"
	"github.com/meshd/meshd/tests/testutil/check"
)

const (
	someTrace     = "0af7651916cd43dd8448eb211c80319c"
	someSpan      = "b7ad6b7169203331"
	sampledParent = "00-" + someTrace + "-" + someSpan + "-01"
	quietParent   = "00-" + someTrace + "-" + someSpan + "-00"
)

// spanTaker stands in for the agent.
type spanTaker struct {
	hangs atomic.Bool
	mu    sync.Mutex
	all   tracing.Batch
}

func (s *spanTaker) take(ctx context.Context, b *tracing.Batch) (tracing.Receipt, error) {
	if s.hangs.Load() {
		<-ctx.Done()
		return tracing.Receipt{}, ctx.Err()
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.all.Spans, s.all.Durations = append(s.all.Spans, b.Spans...), append(s.all.Durations, b.Durations...)
	return tracing.Receipt{}, nil
}

func (m *mesh) trace(cfg proxy.Tracing) {
	m.a.plan.Tracing, m.b.plan.Tracing = &cfg, &cfg
	m.a.apply()
	m.b.apply()
}

// traced ends a host once it has counted so many requests, and returns all that it has handed over.
func (h *host) traced(requests int) tracing.Batch {
	h.t.Helper()
	check.Eventually(h.t, "all requests are over", func() bool { return h.metric("mesh_request_duration_seconds") == float64(requests) })
	h.stop()
	return h.agent.all
}

func tellsParent(w http.ResponseWriter, r *http.Request) {
	_, _ = io.WriteString(w, strings.Join(r.Header.Values("Traceparent"), "|"))
}

func TestSpanPerAttempt(t *testing.T) {
	eachPairing(t, func(t *testing.T, p pairing) { //nolint:thelper // it is the test
		var calls atomic.Int32
		m := p.mesh(t, `"settings": {"retry": {"on": ["5xx"], "backoff": "1ms..2ms"}}, "rules": [{"match": {"path_prefix": "/v1/"}}]`,
			func(w http.ResponseWriter, r *http.Request) {
				if calls.Add(1) == 1 {
					w.WriteHeader(http.StatusServiceUnavailable)
				}
				tellsParent(w, r)
			})
		m.intend(&intentions.Intention{Source: "web", Destination: "api", Rules: []intentions.Rule{{Action: intentions.Allow, Path: "/v1/x"}}})
		m.trace(proxy.Tracing{Metrics: true})
		got := m.do("GET /v1/x?a=b", nil, "Traceparent", sampledParent, "Tracestate", "a=1")
		near, far := m.a.traced(1), m.b.traced(2)
		if len(near.Spans) != 3 || len(far.Spans) != 2 {
			t.Fatalf("%d and %d spans, want 3 and 2", len(near.Spans), len(far.Spans))
		}
		slices.SortFunc(far.Spans, func(a, b *tracing.Span) int { return b.Status - a.Status })
		whole := near.Spans[2]
		same(t, "the request", fmt.Sprintln(whole.Parent, whole.Encloses, whole.Attempts, whole.Failed), someSpan+" true 2 false\n")
		for i, status := range []int{503, 200} {
			client, server := near.Spans[i], far.Spans[i]
			same(t, "the attempt", fmt.Sprintln(client.Parent, client.Resends, client.Route, client.Prefix), fmt.Sprintln(whole.ID, i, "/v1/", true))
			same(t, "its server", fmt.Sprintln(server.Parent, server.Route, server.Rule), fmt.Sprintln(client.ID, "/v1/x", 1))
			for _, s := range []*tracing.Span{client, server} {
				same(t, "both", fmt.Sprintln(s.Trace, s.State, s.Status, s.Failed, s.Query, s.Delivered), fmt.Sprintln(someTrace, "a=1", status, i == 0, "a=b", true))
			}
		}
		got.want(t, 200, "00-"+someTrace+"-"+far.Spans[1].ID.String()+"-01")
		same(t, "series", fmt.Sprint(len(near.Durations), len(far.Durations)), "1 2")
	})
}

func TestSpansOfFailures(t *testing.T) {
	grpc := func(code string) http.HandlerFunc {
		return func(w http.ResponseWriter, r *http.Request) {
			_, _ = io.Copy(io.Discard, r.Body)
			w.Header().Set("Grpc-Status", code)
		}
	}
	for name, tt := range map[string]struct {
		app            http.HandlerFunc
		grpc, denied   bool
		client, server string // method, reason, code, failed, delivered
		unsampled      int
	}{
		"404":           {app: http.NotFound, client: "GET   true true", server: "GET   false true"},
		"denied":        {app: says(""), denied: true, client: "GET denied  true false", server: "GET denied  false false", unsampled: 1},
		"dead":          {client: "GET connect-failed  true false", server: "GET connect-failed  true false", unsampled: 1},
		"not found":     {app: grpc("5"), grpc: true, client: "a.B/C  NOT_FOUND true true", server: "a.B/C  NOT_FOUND false true"},
		"unimplemented": {app: grpc("12"), grpc: true, client: "_OTHER  UNIMPLEMENTED true true", server: "_OTHER  UNIMPLEMENTED true true", unsampled: 1},
	} {
		t.Run(name, func(t *testing.T) {
			m := pairing{tt.grpc, tt.grpc}.mesh(t, "", tt.app)
			if tt.denied {
				m.intend(deny())
			}
			m.trace(proxy.Tracing{FailuresPerSecond: 10})
			for _, parent := range []string{sampledParent, quietParent} {
				if tt.grpc {
					m.grpc("/a.B/C", "Traceparent", parent)
				} else {
					m.do("GET /", nil, "Traceparent", parent)
				}
			}
			spans := slices.Concat(m.a.traced(2).Spans, m.b.traced(2).Spans)
			same(t, "spans", len(spans), 2+2*tt.unsampled)
			for _, s := range spans {
				same(t, "span", fmt.Sprintln(s.Method, s.Reason, s.Code, s.Failed, s.Delivered), map[bool]string{false: tt.client, true: tt.server}[s.Server]+"\n")
				same(t, "it stands alone", s.Parent.IsZero(), s.Unsampled)
				same(t, "trace", s.Trace.String(), someTrace)
			}
		})
	}
}

func TestCanceledRequestIsNoError(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	m := pairing{true, true}.mesh(t, "", func(w http.ResponseWriter, r *http.Request) { cancel(); hangs(w, r) })
	m.trace(proxy.Tracing{Sample: 1})
	req, _ := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+m.upstream, nil)
	if res, err := m.client.Do(req); err == nil {
		t.Fatal(res.Status, res.Body.Close())
	}
	far := m.b.traced(1).Spans
	for _, spans := range [][]*tracing.Span{far, m.a.traced(1).Spans} {
		same(t, "span", fmt.Sprintln(len(spans), spans[0].Failed, spans[0].Reason), "1 false client-gone\n")
	}
}

// TestAgentThatHangs: traffic goes on, and no request gets a parent that would be lost.
func TestAgentThatHangs(t *testing.T) {
	m := pairing{}.mesh(t, "", tellsParent)
	m.a.agent.hangs.Store(true)
	m.a.plan.Tracing = &proxy.Tracing{Sample: 1}
	m.a.apply()
	m.do("GET /", nil, "Traceparent", quietParent).want(t, 200, quietParent)
	unchanged := 0.0
	for range 3400 {
		got := m.do("GET /", nil, "Traceparent", sampledParent)
		if got.want(t, 200, "00-"+someTrace); got.body == sampledParent {
			unchanged++
		}
	}
	same(t, "some pass unchanged", unchanged > 100, true)
	same(t, "dropped", m.a.metric("mesh_spans_dropped_total"), unchanged)
}

func TestUnsampledRequestsAllocateNothing(t *testing.T) {
	var requests [][]byte // each one differs from the one before, so that nothing is found in a cache
	for _, head := range []string{
		"GET / HTTP/1.1", "PUT /v1/ HTTP/1.1\r\nTraceparent: " + quietParent, "GET / HTTP/1.1\r\nB3: " + someTrace + "-" + someSpan,
		"PURGE / HTTP/1.1\r\nUber-Trace-Id: 1%3A2%3A0%3A0\r\nX-B3-Sampled: 0", "POST /a.B/C HTTP/1.1\r\nContent-Type: application/grpc",
	} {
		requests = append(requests, []byte(head+"\r\nHost: api:1\r\n\r\n"))
	}
	for _, upgrade := range []bool{false, true} {
		m := newMesh(t, options{protocol: catalog.ProtocolHTTP, apps: []string{benchApp(t)}, intention: allow()})
		m.a.plan.Clusters[0].Upgrade = upgrade
		m.trace(proxy.Tracing{Sample: 1e-15, Metrics: true, FailuresPerSecond: 10})
		c := newBenchClient(t, m.upstream)
		const each = 100
		sent := 0
		per := check.Allocations(each, func() {
			sent += each
			for i := range each {
				_, _ = c.c.Write(requests[i%len(requests)])
				c.receive()
			}
		})
		t.Logf("upgrade %t: %.3f allocations per unsampled request over two hops", upgrade, per)
		if per > mallocsPerRequest {
			t.Errorf("at most %.1f are accepted", mallocsPerRequest)
		}
		measured := uint64(0)
		for _, d := range m.a.traced(sent).Durations {
			for _, n := range d.Counts {
				measured += n
			}
		}
		same(t, "measured", measured, uint64(sent))
	}
}

// BenchmarkTraced is for profiles of what tracing costs.
func BenchmarkTraced(b *testing.B) {
	m := newMesh(b, options{protocol: catalog.ProtocolHTTP, apps: []string{benchApp(b)}, intention: allow()})
	m.trace(proxy.Tracing{Sample: 0.01, Metrics: true})
	for c := newBenchClient(b, m.upstream); b.Loop(); {
		c.do()
	}
}

func TestSignedHeadersArriveUnchanged(t *testing.T) {
	eachPairing(t, func(t *testing.T, p pairing) { //nolint:thelper // it is the test
		const baggage = "a=1, mesh-id=1f"
		m := p.mesh(t, "", func(w http.ResponseWriter, r *http.Request) {
			_, _ = fmt.Fprint(w, r.Header.Get("Traceparent") == sampledParent, r.Header.Get("Baggage") == baggage)
		})
		m.trace(proxy.Tracing{})
		rows := [][4]string{
			{"GET /", "Authorization", "AWS4-HMAC-SHA256 Credential=x, SignedHeaders=baggage;host;traceparent, Signature=0", "true true"},
			{"GET /", "Authorization", "AWS4-HMAC-SHA256 Credential=x, SignedHeaders=host, Signature=0", "false false"},
			{"GET /", "Signature-Input", `sig=("@method" "traceparent");keyid="a"`, "true false"},
			{"GET /", "Signature", `keyId="a",headers="date baggage"`, "false true"},
			{"GET /?X-Amz-SignedHeaders=host%3Btraceparent&baggage", "Accept", "*/*", "true false"},
		}
		for _, row := range rows {
			m.do(row[0], nil, row[1], row[2], "Traceparent", sampledParent, "Baggage", baggage).want(t, 200, row[3])
		}
		if n := len(m.a.traced(len(rows)).Spans); n != len(rows) {
			t.Errorf("%d spans, want %d", n, len(rows))
		}
	})
}
