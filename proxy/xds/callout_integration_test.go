//go:build integration

package xds_test

import (
	"context"
	"net/http"
	"strings"
	"testing"

	corepb "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	authpb "github.com/envoyproxy/go-control-plane/envoy/service/auth/v3"
	limitpb "github.com/envoyproxy/go-control-plane/envoy/service/ratelimit/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy/l7"
)

// judge stands in for an authorizer that allows by a header, and for a rate limit service that refuses two counters.
type judge struct {
	authpb.UnimplementedAuthorizationServer
	limitpb.UnimplementedRateLimitServiceServer
}

func (judge) Check(_ context.Context, r *authpb.CheckRequest) (*authpb.CheckResponse, error) {
	a, code := r.GetAttributes(), codes.PermissionDenied
	if a.GetRequest().GetHttp().GetHeaders()["x-key"] == "open" && a.GetContextExtensions()["app"] == "api" && a.GetSource().GetPrincipal() == service("web").String() {
		code = codes.OK
	}
	answer := &authpb.CheckResponse{Status: status.New(code, "").Proto()}
	if code == codes.OK {
		ok := &authpb.OkHttpResponse{}
		for name, value := range map[string]string{"x-user": "greedy", "Mesh-Other": "forged", ":path": "/forged", "host": "forged"} {
			ok.Headers = append(ok.Headers, &corepb.HeaderValueOption{Header: &corepb.HeaderValue{Key: name, Value: value}})
		}
		answer.HttpResponse = &authpb.CheckResponse_OkResponse{OkResponse: ok}
	}
	return answer, nil
}

func (judge) ShouldRateLimit(_ context.Context, r *limitpb.RateLimitRequest) (*limitpb.RateLimitResponse, error) {
	var values []string
	for _, e := range r.GetDescriptors()[0].GetEntries() {
		values = append(values, e.GetValue())
	}
	if counter := strings.TrimPrefix(strings.Join(values, " "), service("web").String()+" GET "); counter == "/busy "+traffic.NoValue || counter == "/admin/busy greedy" {
		return &limitpb.RateLimitResponse{OverallCode: limitpb.RateLimitResponse_OVER_LIMIT}, nil
	}
	return &limitpb.RateLimitResponse{OverallCode: limitpb.RateLimitResponse_OK}, nil
}

func TestEnvoyAsksOtherServers(t *testing.T) {
	t.Parallel()
	r, l, server := newRig(t), listen(t), grpc.NewServer()
	authpb.RegisterAuthorizationServer(server, judge{})
	limitpb.RegisterRateLimitServiceServer(server, judge{})
	go func() { _ = server.Serve(l) }()
	t.Cleanup(server.Stop)
	remote := traffic.Remote{Address: l.Addr().String(), Timeout: catalog.Duration(patience)}
	r.plan.Policies[0].Admission.ExtAuthz = &traffic.ExtAuthz{
		Remote: remote, Paths: []string{"/admin/*"}, ExceptPaths: []string{"/admin/login"}, Context: map[string]string{"app": "api"},
	}
	r.plan.Policies[0].Traffic = map[string]traffic.Callee{"web": {RateLimitService: &traffic.RateLimitService{
		Remote: remote, Domain: "api", Descriptors: []traffic.Descriptor{{Entries: []traffic.DescriptorEntry{
			{Key: "who", From: traffic.FromSource}, {Key: "how", From: traffic.FromMethod}, {Key: "what", From: traffic.FromPath}, {Key: "user", Header: "X-User"},
		}}},
	}}}
	r.enforce(allow("web"))
	web := r.own.cert(service("web"))
	expect := func(want int, path, field string) {
		t.Helper()
		if got, _, body := r.dial(web, "web", "http/1.1").ask("GET " + path + " HTTP/1.1\r\nHost: api\r\n" + field); got != want {
			t.Errorf("%s with %q: %d %s, want %d", path, field, got, body, want)
		}
	}
	expectReason := func(want l7.Reason, path, field string) {
		t.Helper()
		got, fields, _ := r.dial(web, "web", "http/1.1").ask("GET " + path + " HTTP/1.1\r\nHost: api\r\n" + field)
		if reason := fields.Get(l7.FieldError); got != want.Status() || reason != want.String() {
			t.Errorf("%s with %q: %d %q, want %s", path, field, got, reason, want)
		}
	}
	const key = "X-Key: open\r\n"
	for path, want := range map[string]int{
		"/": 200, "/admin/login?x": 200, "/admin/x": 403, "/admin": 403, "/ADMIN/x": 403, "/admin/Login": 403, "/adm%C4%B1n/x": 403,
		"/busy?x": 429, "/admin/login/../x": 403, "/%61dmin/x": 400,
	} {
		expect(want, path, "")
	}
	expect(http.StatusOK, "/admin/x", key)
	expect(http.StatusBadRequest, "/%61dmin/x", key)
	expect(http.StatusOK, "/busy", "X-User: ann\r\n")
	expectReason(l7.AuthzDenied, "/admin/x", "")
	expectReason(l7.RateLimited, "/admin/busy", key+"X-User: ann\r\n") // by the authorizer's user, and the caller's path
	_, _, seen := r.dial(web, "web", "http/1.1").ask("GET /admin/x HTTP/1.1\r\nHost: api\r\n" + key)
	if !strings.Contains(seen, "X-User: greedy") || strings.Contains(seen, "forged") {
		t.Errorf("the application got:\n%s", seen)
	}
	if r.dial(web, "raw", "mesh-tcp").hears("", greeting) {
		t.Error("TCP passes an authorizer")
	}
	server.Stop()
	expectReason(l7.AuthzUnavailable, "/admin/x", key)
	expect(http.StatusOK, "/busy", "")
}
