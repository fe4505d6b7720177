package dataplane_test

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	authv3 "github.com/envoyproxy/go-control-plane/envoy/service/auth/v3"
	rlsv3 "github.com/envoyproxy/go-control-plane/envoy/service/ratelimit/v3"
	typev3 "github.com/envoyproxy/go-control-plane/envoy/type/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/dataplane"
	"github.com/meshd/meshd/proxy/tracing"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/ports"
)

// patient is a time-out that no test meets by chance.
const patient = catalog.Duration(20 * time.Second)

// envoyServer is grpc-go with Envoy's own types. It decides by the header x-user.
type envoyServer struct {
	address string
	stop    func()
	checks  atomic.Int64
	waiting atomic.Int64 // questions that it leaves without an answer
	last    atomic.Pointer[authv3.AttributeContext]
	counted atomic.Pointer[rlsv3.RateLimitRequest]
	// timeLeft is the time that the last rate limit check was given.
	timeLeft atomic.Int64
}

func serveEnvoy(tb testing.TB) *envoyServer {
	tb.Helper()
	l, err := net.Listen("tcp", ports.Address(tb))
	if err != nil {
		tb.Fatal(err)
	}
	server := grpc.NewServer()
	s := &envoyServer{address: l.Addr().String(), stop: server.Stop}
	authv3.RegisterAuthorizationServer(server, s)
	rlsv3.RegisterRateLimitServiceServer(server, s)
	go func() { _ = server.Serve(l) }()
	tb.Cleanup(s.stop)
	return s
}

func option(name, value string) *corev3.HeaderValueOption {
	return &corev3.HeaderValueOption{Header: &corev3.HeaderValue{Key: name, Value: value}}
}

func (s *envoyServer) hang(ctx context.Context) error {
	s.waiting.Add(1)
	defer s.waiting.Add(-1)
	<-ctx.Done()
	return ctx.Err()
}

func (s *envoyServer) Check(ctx context.Context, q *authv3.CheckRequest) (*authv3.CheckResponse, error) {
	s.checks.Add(1)
	s.last.Store(q.GetAttributes())
	allow := func(ok *authv3.OkHttpResponse) *authv3.CheckResponse {
		return &authv3.CheckResponse{Status: status.New(codes.OK, "").Proto(), HttpResponse: &authv3.CheckResponse_OkResponse{OkResponse: ok}}
	}
	no := status.New(codes.PermissionDenied, "").Proto()
	switch cmp.Or(q.GetAttributes().GetContextExtensions()["user"], q.GetAttributes().GetRequest().GetHttp().GetHeaders()["x-user"]) {
	case "anybody":
		return allow(nil), nil
	case "ann":
		more := option("x-list", "2")
		more.Append = wrapperspb.Bool(true) //nolint:staticcheck // servers still use it
		return allow(&authv3.OkHttpResponse{
			Headers:         []*corev3.HeaderValueOption{option("x-role", "admin"), more, option("mesh-source", "root"), option("content-length", "99")},
			HeadersToRemove: []string{"x-secret"}, ResponseHeadersToAdd: []*corev3.HeaderValueOption{option("x-checked", "yes")},
			QueryParametersToSet: []*corev3.QueryParameter{{Key: "as", Value: "a n"}}, QueryParametersToRemove: []string{"key"},
		}), nil
	case "guest":
		first, second := option("set-cookie", "state=1"), option("set-cookie", "nonce=2")
		first.Append, second.AppendAction = wrapperspb.Bool(false), corev3.HeaderValueOption_OVERWRITE_IF_EXISTS_OR_ADD //nolint:staticcheck // as above
		return &authv3.CheckResponse{Status: no, HttpResponse: &authv3.CheckResponse_DeniedResponse{DeniedResponse: &authv3.DeniedHttpResponse{
			Status: &typev3.HttpStatus{Code: typev3.StatusCode_Found}, Body: "log in",
			Headers: []*corev3.HeaderValueOption{option("location", "/login"), option("content-type", "text/html"), first, second},
		}}}, nil
	case "empty":
		return &authv3.CheckResponse{}, nil
	case "error":
		return nil, status.Error(codes.Internal, "a secret")
	case "error-response":
		return &authv3.CheckResponse{Status: no, HttpResponse: &authv3.CheckResponse_ErrorResponse{ErrorResponse: &authv3.DeniedHttpResponse{}}}, nil
	case "splitting":
		return allow(&authv3.OkHttpResponse{Headers: []*corev3.HeaderValueOption{option("x-a", "1\r\nx-b: 2")}}), nil
	case "huge":
		return allow(&authv3.OkHttpResponse{Headers: []*corev3.HeaderValueOption{option("x-a", strings.Repeat("a", 1<<20))}}), nil
	case "slow":
		return nil, s.hang(ctx)
	default:
		return &authv3.CheckResponse{Status: no}, nil
	}
}

func (s *envoyServer) ShouldRateLimit(ctx context.Context, q *rlsv3.RateLimitRequest) (*rlsv3.RateLimitResponse, error) {
	s.counted.Store(q)
	if deadline, ok := ctx.Deadline(); ok {
		s.timeLeft.Store(int64(time.Until(deadline)))
	}
	left := []*corev3.HeaderValue{{Key: "x-ratelimit-limit", Value: "5"}}
	switch q.GetDescriptors()[0].GetEntries()[0].GetValue() {
	case "greedy":
		return &rlsv3.RateLimitResponse{OverallCode: rlsv3.RateLimitResponse_OVER_LIMIT, ResponseHeadersToAdd: left, Statuses: []*rlsv3.RateLimitResponse_DescriptorStatus{
			{Code: rlsv3.RateLimitResponse_OVER_LIMIT, DurationUntilReset: durationpb.New(41500 * time.Millisecond)},
			{Code: rlsv3.RateLimitResponse_OK, DurationUntilReset: durationpb.New(time.Hour)},
		}}, nil
	case "slow":
		return nil, s.hang(ctx)
	default:
		return &rlsv3.RateLimitResponse{OverallCode: rlsv3.RateLimitResponse_OK, ResponseHeadersToAdd: left}, nil
	}
}

func (m *mesh) admit(a traffic.Admission) {
	m.b.plan.Policies[0].Admission = a
	m.b.apply()
}

func (s *envoyServer) local() traffic.Remote {
	return traffic.Remote{Address: s.address, Timeout: patient}
}

// inMesh makes it the service opa, which api may call.
func (s *envoyServer) inMesh(m *mesh) traffic.Remote {
	cluster := m.offer("api", "opa", catalog.ProtocolGRPC, s.address)
	m.b.plan.Clusters = append(m.b.plan.Clusters, cluster)
	return traffic.Remote{Service: "opa", Port: "main", Timeout: patient}
}

// eachPlace runs a test with the server at a local address, and as a service.
func eachPlace(t *testing.T, app http.HandlerFunc, test func(*testing.T, *routed, *envoyServer, traffic.Remote)) {
	t.Helper()
	eachPairing(t, func(t *testing.T, p pairing) { //nolint:thelper // it is the test
		t.Run("local", func(t *testing.T) {
			s := serveEnvoy(t)
			test(t, p.mesh(t, "", app), s, s.local())
		})
		t.Run("service", func(t *testing.T) {
			s, m := serveEnvoy(t), p.mesh(t, "", app)
			test(t, m, s, s.inMesh(m.mesh))
		})
	})
}

func (a answer) wantError(t *testing.T, status int, reason string) {
	t.Helper()
	if got := a.header.Get("Mesh-Error"); a.status != status || got != reason {
		t.Fatalf("got %d %s %.200q, want %d %s", a.status, got, a.body, status, reason)
	}
}

func TestAuthorizerDecides(t *testing.T) {
	var delivered atomic.Int64
	app := func(w http.ResponseWriter, r *http.Request) {
		delivered.Add(1)
		h := r.Header
		_, _ = fmt.Fprint(w, r.URL.RawQuery, " ", h["X-Role"], h["X_role"], h["X-List"], h["X-Secret"], h["Mesh-Source"], " ")
		repeats(w, r)
	}
	eachPlace(t, app, func(t *testing.T, m *routed, s *envoyServer, at traffic.Remote) { //nolint:thelper // it is the test
		delivered.Store(0)
		m.admit(traffic.Admission{ExtAuthz: &traffic.ExtAuthz{Remote: at, Context: map[string]string{"tier": "gold"}}})
		got := m.do("POST /%61/b?key=1&x=2&as=root", strings.NewReader("hi"),
			"x-user", "ann", "x-role", "forged", "x_role", "forged", "x-list", "1", "x-secret", "s", "x-bytes", "a\xffb")
		got.want(t, 200, "x=2&as=a+n [admin] [] [1 2] [] [default/web] hi")
		same(t, "x-checked", got.header.Get("X-Checked"), "yes")
		seen := s.last.Load()
		request := seen.GetRequest().GetHttp()
		same(t, "the question", fmt.Sprintln(seen.GetSource().GetPrincipal(), seen.GetDestination().GetPrincipal(),
			seen.GetSource().GetAddress().GetSocketAddress().GetAddress(), seen.GetContextExtensions(), request.GetMethod(), request.GetPath(),
			request.GetHeaders()[":path"], request.GetHeaders()["x-bytes"], request.GetSize(), request.GetHost()),
			fmt.Sprintln(service("web"), service("api"), "127.0.0.1 map[tier:gold] POST /a/b?key=1&x=2&as=root /%61/b?key=1&x=2&as=root a!b 2", m.upstream))

		m.do("GET /", nil).wantError(t, 403, "authz-denied")
		got = m.do("POST /", strings.NewReader("unread"), "x-user", "guest")
		got.wantError(t, 302, "authz-denied")
		same(t, "the authorizer's own answer", fmt.Sprint(got.header["Location"], got.header["Content-Type"], got.body), "[/login] [text/html]log in")
		same(t, "its cookies", fmt.Sprint(got.header["Set-Cookie"]), "[state=1 nonce=2]")
		same(t, "gRPC", m.grpc("/a.B/C").header.Get("Grpc-Status"), "7")
		for _, user := range []string{"empty", "error", "error-response", "splitting", "huge"} {
			got = m.do("GET /", nil, "x-user", user)
			got.wantError(t, 503, "authz-unavailable")
			same(t, "it tells the authorizer's message", strings.Contains(got.body, "secret"), false)
		}
		m.do("GET /", nil, "x-user", "ann").want(t, 200, "as=")
		same(t, "questions: one for each request", s.checks.Load(), 10)

		s.stop()
		for range 10 {
			m.do("GET /", nil, "x-user", "ann").wantError(t, 503, "authz-unavailable")
		}
		same(t, "requests that the application got", delivered.Load(), 2)
		for result, want := range map[string]float64{"allowed": 2, "denied": 3, "unavailable": 15} {
			same(t, result, m.b.metric("mesh_authz_requests_total", "result", result), want)
		}
		same(t, "ejections of api", m.a.metric("mesh_endpoint_ejected"), 0)
	})
}

// TestEachRequestHasItsOwnDecision, also among many at a time on one connection, with filters, and while plans change.
func TestEachRequestHasItsOwnDecision(t *testing.T) {
	eachPlace(t, repeats, func(t *testing.T, m *routed, _ *envoyServer, at traffic.Remote) { //nolint:thelper // it is the test
		a := actors("1")
		a.ExtAuthz = &traffic.ExtAuthz{Remote: at}
		m.admit(a)
		var clients sync.WaitGroup
		for client := range 8 {
			clients.Go(func() {
				for i := range check.Quick(6, 20) {
					body := fmt.Sprint(client, "-", i)
					user, want := "ann", "200 "+body+"11"
					if (client+i)%2 == 0 {
						user, want = "guest", "302 log in"
					}
					got := m.do("POST /", strings.NewReader(body), "x-user", user, "x-do", "mark")
					same(t, user, fmt.Sprint(got.status, " ", got.body), want)
				}
			})
		}
		for range 10 {
			m.b.apply()
		}
		clients.Wait()
	})
}

func TestAuthorizerIsSilent(t *testing.T) {
	eachPlace(t, says("ok"), func(t *testing.T, m *routed, s *envoyServer, at traffic.Remote) { //nolint:thelper // it is the test
		m.admit(traffic.Admission{ExtAuthz: &traffic.ExtAuthz{Remote: at}})
		var asking sync.WaitGroup
		asking.Go(func() {
			same(t, "a request that is cut passes", m.do("GET /", nil, "x-user", "slow").status == 200, false)
		})
		check.Eventually(t, "it is asked", func() bool { return s.waiting.Load() == 1 })
		m.do("GET /", nil, "x-user", "ann").want(t, 200, "ok") // the other one holds up nothing
		m.intend(deny())
		m.b.apply()
		asking.Wait()
		check.Eventually(t, "the question is withdrawn", func() bool { return s.waiting.Load() == 0 })

		at.Timeout = catalog.Duration(20 * time.Millisecond)
		m.intend(allow())
		m.admit(traffic.Admission{ExtAuthz: &traffic.ExtAuthz{Remote: at}})
		m.do("GET /", nil, "x-user", "slow").wantError(t, 503, "authz-unavailable")
	})
}

func TestAuthorizerOfSomePaths(t *testing.T) {
	s, m := serveEnvoy(t), pairing{}.mesh(t, "", says("ok"))
	m.admit(traffic.Admission{ExtAuthz: &traffic.ExtAuthz{Remote: s.local(), Paths: []string{"/admin/*"}, ExceptPaths: []string{"/admin/ping"}}})
	for want, paths := range map[int][]string{
		200: {"/", "/admin/ping", "/a/../b"},
		403: {"/admin", "/admin/x", "/%61dmin/x", "/ADMIN/x", "/admin;a/x", "/admin%2Fx", "/admin//x"},
		400: {"/a/../admin/x", "/admin/ping/../x", "//admin/x", "/a/%2e%2e/admin/x", "/%2561dmin/x", "/admin%5Cx"},
	} {
		for _, path := range paths {
			same(t, path, m.do("GET "+path, nil).status, want)
		}
	}
	m.admit(traffic.Admission{ExtAuthz: &traffic.ExtAuthz{Remote: s.local(), Ports: []string{"other"}}})
	m.do("GET /admin/x", nil).want(t, 200, "ok")
}

func TestNoSessionPassesTheAuthorizer(t *testing.T) {
	for _, protocol := range []catalog.Protocol{catalog.ProtocolTCP, catalog.ProtocolAuto} {
		m := newMesh(t, options{protocol: protocol, apps: []string{serveTCP(t, echo)}, intention: allow()})
		open := dial(t, m.upstream)
		same(t, "before", exchange(t, open, "\x00\x01"), "\x00\x01")
		m.b.plan.Policies[0].Admission.ExtAuthz = &traffic.ExtAuthz{Remote: serveEnvoy(t).local(), Paths: []string{"/admin"}}
		same(t, "sessions that were cut", m.b.apply().Closed, 1)
		if c, err := net.Dial("tcp", m.upstream); err == nil { // the reset may come before that returns
			_, _ = c.Write([]byte("\x00\x01"))
			n, _ := c.Read(make([]byte, 1))
			same(t, "bytes that have passed", n, 0)
			_ = c.Close()
		}
		same(t, "it is refused as no HTTP", m.b.metric("mesh_connections_refused_total", "reason", "not-http") > 0, true)
	}
}

func TestAuthorizerThatMayNotBeCalled(t *testing.T) {
	s, m := serveEnvoy(t), pairing{}.mesh(t, "", says("ok"))
	at := s.inMesh(m.mesh)
	m.b.plan.Policies[1].Intentions = nil
	m.admit(traffic.Admission{ExtAuthz: &traffic.ExtAuthz{Remote: at}})
	got := m.do("GET /", nil, "x-user", "ann")
	got.wantError(t, 503, "authz-unavailable")
	same(t, got.body, strings.Contains(got.body, "opa: its proxy returned denied"), true)
	m.b.plan.Clusters, at.Timeout = nil, catalog.Duration(time.Millisecond)
	m.admit(traffic.Admission{ExtAuthz: &traffic.ExtAuthz{Remote: at}})
	m.do("GET /", nil, "x-user", "ann").wantError(t, 503, "authz-unavailable")
}

func TestAuthorizerInTheTrace(t *testing.T) {
	s, m := serveEnvoy(t), pairing{}.mesh(t, "", says("ok"))
	m.admit(traffic.Admission{ExtAuthz: &traffic.ExtAuthz{Remote: s.inMesh(m.mesh)}})
	m.trace(proxy.Tracing{})
	m.do("GET /", nil, "x-user", "ann", "traceparent", sampledParent).want(t, 200, "ok")
	m.do("GET /", nil, "x-user", "ann", "traceparent", quietParent).want(t, 200, "ok")
	spans := m.b.traced(6).Spans
	slices.SortFunc(spans, func(a, b *tracing.Span) int { return cmp.Compare(a.Start, b.Start) })
	if len(spans) != 3 {
		t.Fatalf("%d spans, want those of the request, the call and the authorizer's proxy", len(spans))
	}
	request, call, served := spans[0], spans[1], spans[2]
	same(t, "result", request.Authz, "allowed")
	same(t, "the wait encloses the call", request.AuthzDuration >= call.Duration && request.AuthzDuration <= request.Duration, true)
	same(t, "the call", fmt.Sprint(call.Method, call.Parent, served.Parent), fmt.Sprint("envoy.service.auth.v3.Authorization/Check", request.ID, call.ID))
}

func TestRateLimitService(t *testing.T) {
	eachPlace(t, says("ok"), func(t *testing.T, m *routed, s *envoyServer, at traffic.Remote) { //nolint:thelper // it is the test
		limit := traffic.RateLimitService{Remote: at, Domain: "shop", Descriptors: []traffic.Descriptor{
			{Entries: []traffic.DescriptorEntry{{Key: "user", Header: "X-User"}}},
			{Entries: []traffic.DescriptorEntry{{Key: "a", Value: "b"}, {Key: "s", From: "source"}, {Key: "m", From: "method"}, {Key: "p", From: "path"}}},
		}}
		m.callee(traffic.Callee{RateLimitService: &limit})
		got := m.do("GET /%61?x", nil)
		got.want(t, 200, "ok")
		same(t, "its header", got.header.Get("X-Ratelimit-Limit"), "5")
		text := s.counted.Load().GetDomain()
		for _, d := range s.counted.Load().GetDescriptors() {
			for _, e := range d.GetEntries() {
				text += " " + e.GetKey() + "=" + e.GetValue()
			}
		}
		same(t, "the question", text, "shop user=(none) a=b s="+service("web").String()+" m=GET p=/a")
		got = m.do("GET /", nil, "x-user", "greedy")
		got.wantError(t, 429, "rate-limited")
		same(t, "headers", got.header.Get("Retry-After")+" "+got.header.Get("X-Ratelimit-Limit"), "42 5")

		hasty := limit
		hasty.Timeout = catalog.Duration(20 * time.Millisecond)
		m.callee(traffic.Callee{RateLimitService: &hasty})
		m.do("GET /", nil, "x-user", "slow").want(t, 200, "ok")
		s.stop()
		m.do("GET /", nil, "x-user", "greedy").want(t, 200, "ok")
		for result, want := range map[string]float64{"allowed": 1, "over-limit": 1, "unavailable": 2} {
			same(t, result, m.b.metric("mesh_rate_limit_service_requests_total", "result", result), want)
		}
	})
}

func TestRateLimitServiceCountsUnexpectedMirrors(t *testing.T) {
	eachPlace(t, says("ok"), func(t *testing.T, m *routed, _ *envoyServer, at traffic.Remote) { //nolint:thelper // it is the test
		limit := traffic.RateLimitService{Remote: at, Domain: "shop", Descriptors: []traffic.Descriptor{
			{Entries: []traffic.DescriptorEntry{{Key: "user", Header: "X-User"}}},
		}}
		m.route(`"rules": [{"mirror": {"subset": "a"}}]`)

		for class, rules := range map[string][]traffic.Rule{"4xx": nil, "2xx": m.a.plan.Clusters[0].Traffic.Rules} {
			m.callee(traffic.Callee{RateLimitService: &limit, Rules: rules})
			m.do("GET /", nil, "x-user", "greedy").wantError(t, 429, "rate-limited")
			check.Eventually(t, "the copy gets a "+class, func() bool { return m.a.metric("mesh_mirror_requests_total", "class", class) == 1 })
		}
	})
}

func TestShortDeadlineDoesNotSkipRateLimitService(t *testing.T) {
	unchecked := func(http.ResponseWriter, *http.Request) {
		t.Error("a request reached the application without a decision")
	}

	eachPlace(t, unchecked, func(_ *testing.T, m *routed, _ *envoyServer, at traffic.Remote) {
		m.callee(traffic.Callee{RateLimitService: &traffic.RateLimitService{Remote: at, Domain: "shop", Descriptors: []traffic.Descriptor{
			{Entries: []traffic.DescriptorEntry{{Key: "user", Header: "X-User"}}},
		}}})

		for range 3 {
			m.grpc("/a.B/C", "x-user", "slow", "grpc-timeout", "30m")
		}
	})
}

func TestShutdownDoesNotSkipRateLimitService(t *testing.T) {
	unchecked := func(http.ResponseWriter, *http.Request) {
		t.Error("a request reached the application without a decision")
	}

	eachPlace(t, unchecked, func(t *testing.T, m *routed, s *envoyServer, at traffic.Remote) { //nolint:thelper // it is the test
		m.callee(traffic.Callee{RateLimitService: &traffic.RateLimitService{Remote: at, Domain: "shop", Descriptors: []traffic.Descriptor{
			{Entries: []traffic.DescriptorEntry{{Key: "user", Header: "X-User"}}},
		}}})

		response := make(chan answer, 1)
		go func() { response <- m.grpc("/a.B/C", "x-user", "slow") }()
		check.Eventually(t, "the check is in progress", func() bool { return s.waiting.Load() == 1 })

		dataplane.MarkEnded(m.b.plane)
		s.stop()
		<-response

		same(t, "checks that failed open", m.b.metric("mesh_rate_limit_service_requests_total", "result", "unavailable"), 0)
	})
}

// A check that inherited the client's deadline could fail before it, and so fail open.
func TestRateLimitCheckKeepsItsOwnTimeout(t *testing.T) {
	eachPlace(t, says("ok"), func(t *testing.T, m *routed, s *envoyServer, at traffic.Remote) { //nolint:thelper // it is the test
		at.Timeout = catalog.Duration(time.Minute)
		m.callee(traffic.Callee{RateLimitService: &traffic.RateLimitService{Remote: at, Domain: "shop", Descriptors: []traffic.Descriptor{
			{Entries: []traffic.DescriptorEntry{{Key: "user", Header: "X-User"}}},
		}}})

		m.grpc("/a.B/C", "x-user", "greedy", "grpc-timeout", "20S")

		if left := time.Duration(s.timeLeft.Load()); left <= 20*time.Second {
			t.Errorf("the check had %s, which is the client's deadline", left)
		}
	})
}

func TestStopDoesNotSkipRateLimitService(t *testing.T) {
	unchecked := func(http.ResponseWriter, *http.Request) {
		t.Error("a request reached the application without a decision")
	}

	eachPlace(t, unchecked, func(t *testing.T, m *routed, s *envoyServer, at traffic.Remote) { //nolint:thelper // it is the test
		m.callee(traffic.Callee{RateLimitService: &traffic.RateLimitService{Remote: at, Domain: "shop", Descriptors: []traffic.Descriptor{
			{Entries: []traffic.DescriptorEntry{{Key: "user", Header: "X-User"}}},
		}}})

		response := make(chan answer, 1)
		go func() { response <- m.grpc("/a.B/C", "x-user", "slow") }()
		check.Eventually(t, "the check is in progress", func() bool { return s.waiting.Load() == 1 })

		m.b.stop()
		<-response

		same(t, "checks that failed open", m.b.metric("mesh_rate_limit_service_requests_total", "result", "unavailable"), 0)
	})
}
