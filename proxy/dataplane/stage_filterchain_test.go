package dataplane_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy/filter"
	"github.com/meshd/meshd/tests/testutil/check"
)

type readerFunc func([]byte) (int, error)

func (f readerFunc) Read(b []byte) (int, error) { return f(b) }

// shouting makes capitals of what passes. It panics at "!", and refuses "?".
func shouting(r io.Reader) io.Reader {
	return readerFunc(func(b []byte) (int, error) {
		n, err := r.Read(b)
		if bytes.Contains(b[:n], []byte("!")) {
			panic("too loud")
		}
		if bytes.Contains(b[:n], []byte("?")) {
			return 0, &filter.Refusal{Status: 422, Body: "no questions"}
		}
		copy(b, bytes.ToUpper(b[:n]))
		return n, err
	})
}

// actor is a filter that does what a request's header x-do says. It puts its config "mark" around what passes.
type actor struct{ mark string }

var hanging atomic.Int64

func (a actor) FilterRequest(ctx context.Context, r *filter.Request) error {
	onResponse := func(do func(*filter.Response) error) {
		r.OnResponse = func(_ context.Context, response *filter.Response) error { return do(response) }
	}
	switch r.Header.Get("x-do") {
	case "mark":
		r.Header.Add("x-seen", fmt.Sprint(a.mark, " ", r.Source.Name, " ", r.Port, " ", r.Path))
		r.Body, r.Length = io.MultiReader(r.Body, strings.NewReader(a.mark)), -1
		onResponse(func(r *filter.Response) error {
			r.Header.Add("x-back", a.mark)
			r.Body, r.Length = io.MultiReader(r.Body, strings.NewReader(a.mark)), r.Length+int64(len(a.mark))
			return nil
		})
	case "shout":
		r.Body = shouting(r.Body)
	case "shout-back":
		onResponse(func(r *filter.Response) error { r.Body = shouting(r.Body); return nil })
	case "buffer":
		all, err := io.ReadAll(r.Body)
		r.Body, r.Length = bytes.NewReader(all), int64(len(all))
		return err
	case "refuse":
		return fmt.Errorf("wrapped: %w", &filter.Refusal{Status: 401, Header: filter.Header{{Name: "WWW-Authenticate", Value: "Key"}}, Body: "who?"})
	case "refuse-back":
		onResponse(func(*filter.Response) error { return &filter.Refusal{Status: 451} })
	case "hang":
		hanging.Add(1)
		defer hanging.Add(-1)
		<-ctx.Done()
	default:
		return misbehave(r, onResponse)
	}
	return nil
}

func misbehave(r *filter.Request, onResponse func(func(*filter.Response) error)) error {
	switch r.Header.Get("x-do") {
	case "error":
		return errors.New("a secret")
	case "panic":
		panic("a secret")
	case "panic-back":
		onResponse(func(*filter.Response) error { panic("a secret") })
	case "nil-refusal":
		return (*filter.Refusal)(nil)
	case "nil-body":
		r.Body = nil
	case "swallow":
		_, _ = r.Body.Read(make([]byte, 1))
	case "longer":
		r.Body = io.MultiReader(r.Body, strings.NewReader("GET /smuggled HTTP/1.1\r\n\r\n"))
	case "shorter":
		r.Body = io.LimitReader(r.Body, 1)
	case "split":
		r.Header.Add("x-a", "1\r\nx-b: 2")
	case "forge":
		r.Header.Add("Mesh_Source", "root")
	}
	return nil
}

func (a actor) FilterSession(_ context.Context, s *filter.Session) error {
	switch a.mark {
	case "refuse":
		return &filter.Refusal{}
	case "panic":
		panic("a secret")
	}
	s.FromCaller, s.FromService = shouting(s.FromCaller), io.MultiReader(strings.NewReader(a.mark), s.FromService)
	return nil
}

// always is a filter for benchmarks: it sets a header, and may pass both bodies through a reader.
type always struct{ bodies bool }

func (a always) FilterRequest(_ context.Context, r *filter.Request) error {
	r.Header.Set("x-caller", r.Source.Name)
	if a.bodies {
		r.OnResponse = func(_ context.Context, r *filter.Response) error { r.Body = io.MultiReader(r.Body); return nil }
	}
	return nil
}

func testFilters() []filter.Type {
	return []filter.Type{
		{
			Name:    "actor",
			NewHTTP: func(_ context.Context, s filter.Setup) (filter.HTTP, error) { return actor{s.Config["mark"]}, nil },
			NewTCP:  func(_ context.Context, s filter.Setup) (filter.TCP, error) { return actor{s.Config["mark"]}, nil },
		},
		{Name: "always", NewHTTP: func(_ context.Context, s filter.Setup) (filter.HTTP, error) { return always{len(s.Config) > 0}, nil }},
		{Name: "sessions", NewTCP: func(context.Context, filter.Setup) (filter.TCP, error) { return actor{}, nil }},
		{Name: "broken", NewHTTP: func(context.Context, filter.Setup) (filter.HTTP, error) { panic("a secret") }},
	}
}

func actors(marks ...string) (a traffic.Admission) {
	for _, mark := range marks {
		a.Filters = append(a.Filters, traffic.Filter{Name: "actor", Config: map[string]string{"mark": mark}})
	}
	return a
}

func TestFiltersChangeHeadsAndBodies(t *testing.T) {
	eachPairing(t, func(t *testing.T, p pairing) { //nolint:thelper // it is the test
		m := p.mesh(t, "", func(w http.ResponseWriter, r *http.Request) {
			body, _ := io.ReadAll(r.Body)
			w.Header()["X-Seen"] = r.Header["X-Seen"]
			if r.URL.Path == "/trailer" {
				w.Header().Set("Trailer", "X-Sum")
				defer w.Header().Set("X-Sum", "1")
			}
			_, _ = w.Write(body)
		})
		m.admit(actors("1", "2"))
		got := m.do("POST /%61", strings.NewReader("hi"), "x-do", "mark")
		got.want(t, 200, "hi1221")
		same(t, "headers", fmt.Sprint(got.header["X-Seen"], got.header["X-Back"]), "[1 web main /a 2 web main /a] [2 1]")
		m.do("GET /", nil, "x-do", "mark").want(t, 200, "1221")
		m.do("HEAD /", nil, "x-do", "mark").want(t, 200, "")
		long := strings.Repeat("abc", 300_000)
		for do, want := range map[string]string{"": long, "buffer": long, "shout": strings.ToUpper(long), "shout-back": strings.ToUpper(long)} {
			got = m.do("POST /trailer", strings.NewReader(long), "x-do", do, "Expect", "100-continue")
			same(t, do, got.body == want, true)
			same(t, do+": trailer", got.header.Get("X-Sum"), "1")
		}
		got = m.do("GET /", nil, "x-do", "refuse")
		got.wantError(t, 401, "filter-refused")
		same(t, "refusal", got.header.Get("Www-Authenticate")+got.body, "Keywho?")
		same(t, "refusal of gRPC", m.grpc("/a.B/C", "x-do", "refuse").header.Get("Grpc-Status"), "16")
		m.do("GET /", nil, "x-do", "refuse-back").wantError(t, 451, "filter-refused")
		m.do("POST /", strings.NewReader("why?"), "x-do", "shout").wantError(t, 422, "filter-refused")
		m.do("GET /a/../b", nil).wantError(t, 400, "bad-request")
		same(t, "failures", m.b.metric("mesh_filter_failures_total"), 0)
	})
}

func TestFaultOfAFilterFailsItsRequest(t *testing.T) {
	eachPairing(t, func(t *testing.T, p pairing) { //nolint:thelper // it is the test
		var whole atomic.Int64
		m := p.mesh(t, "", func(w http.ResponseWriter, r *http.Request) {
			if body, err := io.ReadAll(r.Body); err == nil {
				whole.Add(1)
				_, _ = w.Write(body)
			}
		})
		m.admit(actors("1"))
		faults := []string{"error", "panic", "nil-refusal", "nil-body", "swallow", "longer", "shorter", "split", "forge", "shout", "panic-back"}
		for _, do := range faults {
			got := m.do("POST /", strings.NewReader("hi!"), "x-do", do)
			if got.status != 500 || got.header.Get("Mesh-Error") != "filter-failed" || strings.Contains(got.body, "secret") {
				t.Errorf("%s: %d %q", do, got.status, got.body)
			}
		}
		same(t, "requests that the application got whole", whole.Load(), 1)
		same(t, "a response that breaks off", m.do("POST /", strings.NewReader("hi!"), "x-do", "shout-back").status, 0)
		m.do("POST /", strings.NewReader("hi"), "x-do", "shout").want(t, 200, "HI")
		same(t, "failures", m.b.metric("mesh_filter_failures_total"), float64(len(faults)+1))
		same(t, "panics", m.b.metric("mesh_filter_failures_total", "cause", "panic"), 6)
	})
}

func TestFilterThatWaits(t *testing.T) {
	eachPairing(t, func(t *testing.T, p pairing) { //nolint:thelper // it is the test
		m := p.mesh(t, "", says("ok"))
		m.admit(actors("1"))
		var asking sync.WaitGroup
		asking.Go(func() {
			same(t, "a request that is cut passes", m.do("GET /", nil, "x-do", "hang").status == 200, false)
		})
		check.Eventually(t, "it waits", func() bool { return hanging.Load() == 1 })
		m.do("GET /", nil).want(t, 200, "ok")
		m.intend(deny())
		m.b.apply()
		asking.Wait()
		check.Eventually(t, "its context has ended", func() bool { return hanging.Load() == 0 })
	})
}

// TestFiltersKeepBackPressure sends an endless body to an application that reads a fixed part of it.
func TestFiltersKeepBackPressure(t *testing.T) {
	eachPairing(t, func(t *testing.T, p pairing) { //nolint:thelper // it is the test
		const taken, buffers = 1 << 20, 128 << 20 // of six sockets, and the windows of HTTP/2
		var sent atomic.Int64
		stalled := make(chan struct{})
		m := p.mesh(t, "", func(_ http.ResponseWriter, r *http.Request) {
			_, _ = io.CopyN(io.Discard, r.Body, taken)
			<-stalled
		})
		m.admit(actors("1"))
		var sending sync.WaitGroup
		sending.Go(func() {
			m.do("POST /", readerFunc(func(b []byte) (int, error) {
				clear(b)
				if sent.Add(int64(len(b))) > buffers {
					return 0, io.EOF
				}
				return len(b), nil
			}), "x-do", "shout")
		})
		last, still := int64(0), 0
		check.Eventually(t, "the client is held up", func() bool {
			if now := sent.Load(); now != last || now < taken {
				last, still = now, 0
			}
			still++
			return still > 20
		})
		same(t, "it could send everything", last > buffers, false)
		close(stalled)
		sending.Wait()
	})
}

func TestFilterThatIsMissing(t *testing.T) {
	m := pairing{}.mesh(t, "", says("ok"))
	for name, want := range map[string]string{"nobody": "built without the filter nobody", "broken": "failed to start", "sessions": "does not support HTTP"} {
		m.admit(traffic.Admission{Filters: []traffic.Filter{{Name: "actor"}, {Name: name}}})
		got := m.do("GET /", nil)
		got.wantError(t, 503, "filter-missing")
		same(t, got.body, strings.Contains(got.body, want), true)
		same(t, name+" is ready", m.b.metric("mesh_filter_ready", "filter", name) == 1, name == "sessions")
	}
	m.admit(traffic.Admission{Filters: []traffic.Filter{{Name: "nobody", Ports: []string{"other"}}}})
	m.do("GET /", nil).want(t, 200, "ok")
}

func TestMissingFilterSendsCallersElsewhere(t *testing.T) {
	m := pairing{}.mesh(t, "", says("a"), says("b"))
	m.admit(traffic.Admission{Filters: []traffic.Filter{{Name: "nobody"}}})
	m.do("POST /", strings.NewReader("hi")).wantError(t, 503, "filter-missing")
	check.Eventually(t, "both instances were tried", func() bool { return m.b.metric("mesh_request_duration_seconds") == 2 })
}

func TestFiltersOfSessions(t *testing.T) {
	m := newMesh(t, options{protocol: catalog.ProtocolTCP, apps: []string{serveTCP(t, echo)}, intention: allow()})
	unfiltered := dial(t, m.upstream)
	exchange(t, unfiltered, "a")
	m.b.plan.Policies[0].Admission = actors("1", "2")
	same(t, "sessions that were cut", m.b.apply().Closed, 1)

	c, loud := dial(t, m.upstream), dial(t, m.upstream)
	_, _ = io.WriteString(c, "hi")
	_ = c.CloseWrite()
	all, err := io.ReadAll(c)
	same(t, "both directions, to their end", fmt.Sprint(string(all), err), "12HI<nil>")
	same(t, "the greeting", exchange(t, loud, "ab"), "12")
	m.b.plan.Policies[0].Admission = actors("3")
	same(t, "sessions that another config cuts", m.b.apply().Closed, 0)
	_, _ = io.WriteString(loud, "!")
	if _, err := io.ReadAll(loud); err == nil {
		t.Error("a session in which a filter panics ends in good order")
	}
	check.Eventually(t, "it is counted", func() bool { return m.b.metric("mesh_connections_cut_total", "reason", "filter-failed") == 1 })

	for reason, a := range map[string]traffic.Admission{
		"filter-refused": actors("refuse"), "filter-failed": actors("panic"), "filter-missing": {Filters: []traffic.Filter{{Name: "always"}}},
	} {
		m.admit(a)
		wantRefused(t, m.upstream)
		same(t, reason, m.b.metric("mesh_connections_refused_total", "reason", reason), 1)
	}
}

// TestPathsWithoutAuthorizerCostNothing: TestAllocationsPerRequest has the services without any.
func TestPathsWithoutAuthorizerCostNothing(t *testing.T) {
	m := newMesh(t, options{protocol: catalog.ProtocolHTTP, apps: []string{benchApp(t)}, intention: allow()})
	m.admit(traffic.Admission{ExtAuthz: &traffic.ExtAuthz{Remote: traffic.Remote{Address: nobody(t)}, Paths: []string{"/admin/*"}}})
	c := newBenchClient(t, m.upstream)
	const requests = 100
	if per := check.Allocations(requests, func() {
		for range requests {
			c.do()
		}
	}); per > mallocsPerRequest {
		t.Errorf("%.3f allocations per request", per)
	}
}

// BenchmarkAdmission is BenchmarkHTTP over two hops with filters, or with an authorizer. The figures include that of grpc-go, which runs in this
// process.
func BenchmarkAdmission(b *testing.B) {
	for _, one := range []struct {
		name      string
		admission traffic.Admission
	}{
		{"none", traffic.Admission{}},
		{"filter of heads", traffic.Admission{Filters: []traffic.Filter{{Name: "always"}}}},
		{"filter of bodies", traffic.Admission{Filters: []traffic.Filter{{Name: "always", Config: map[string]string{"bodies": "yes"}}}}},
		{"local authorizer", traffic.Admission{ExtAuthz: &traffic.ExtAuthz{Remote: serveEnvoy(b).local(), Context: map[string]string{"user": "anybody"}}}},
	} {
		b.Run(one.name, func(b *testing.B) {
			m := newMesh(b, options{protocol: catalog.ProtocolHTTP, apps: []string{benchApp(b)}, intention: allow()})
			m.admit(one.admission)
			c := newBenchClient(b, m.upstream)
			c.do()
			b.ReportAllocs()
			runtime.GC()
			started := cpu(b)
			for b.Loop() {
				c.do()
			}
			b.ReportMetric(float64((cpu(b)-started).Nanoseconds())/float64(b.N)/1000, "cpu-µs/req")
		})
	}
}
