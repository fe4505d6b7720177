package consulapi

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
)

// lackingPaths are the paths under /v1 that Consul's Go client can call, and that this API has for no method.
const lackingPaths = `
	acl/auth-method acl/auth-method/x acl/auth-methods acl/binding-rule acl/binding-rule/x acl/binding-rules
	acl/bootstrap acl/clone/x acl/create acl/destroy/x acl/info/x acl/list acl/oidc/auth-url acl/oidc/callback
	acl/policies acl/policy acl/policy/x acl/policy/name/x acl/replication acl/role acl/role/x acl/role/name/x acl/roles
	acl/templated-policies acl/templated-policy/name/x acl/templated-policy/preview/x
	acl/token acl/token/x acl/token/x/clone acl/tokens acl/update
	agent/force-leave/x agent/host agent/join/x agent/leave agent/metrics agent/metrics/stream agent/monitor
	agent/reload agent/token/default agent/version
	catalog/deregister catalog/gateway-services/x catalog/register config/mesh config/mesh/mesh
	connect/ca/configuration connect/intentions connect/intentions/x connect/intentions/check connect/intentions/exact
	connect/intentions/match coordinate/datacenters coordinate/node/x coordinate/nodes coordinate/update
	discovery-chain/x event/fire/x event/list exported-services health/ingress/x imported-services
	internal/service-virtual-ip namespace namespace/x namespaces
	operator/area operator/area/x operator/area/x/join operator/area/x/members operator/audit-hash
	operator/autopilot/configuration operator/autopilot/health operator/autopilot/state operator/keyring
	operator/license operator/raft/configuration operator/raft/peer operator/raft/transfer-leader operator/segment
	operator/usage operator/utilization partition partition/x partitions
	peering/x peering/establish peering/token peerings query query/x query/x/execute snapshot`

func TestUnsupportedEndpoints(t *testing.T) {
	t.Parallel()

	want := map[string]int{
		"GET /debug/pprof/heap":                http.StatusNotImplemented,
		"GET /v1/config/ingress-gateway":       http.StatusNotImplemented,
		"GET /v1/config/ingress-gateway/x":     http.StatusNotImplemented,
		"GET /v1/config/terminating-gateway/x": http.StatusNotImplemented,
		"PUT /v1/acl/token/self":               http.StatusNotImplemented,
		"GET /v1/peerings?partition=other":     http.StatusNotImplemented,
		"DELETE /v1/catalog/services":          http.StatusMethodNotAllowed,
		"GET /v1/agent/check/pass/a/b":         http.StatusMethodNotAllowed,
		"GET /v1/health/service/":              http.StatusNotFound,
	}

	for path := range strings.FieldsSeq(lackingPaths) {
		for method := range strings.FieldsSeq("GET PUT POST DELETE") {
			want[method+" /v1/"+path] = http.StatusNotImplemented
		}
	}

	routes := new(Server).handler()

	for request, status := range want {
		method, target, _ := strings.Cut(request, " ")
		got := httptest.NewRecorder()
		routes.ServeHTTP(got, httptest.NewRequestWithContext(t.Context(), method, target, nil))

		helpful := strings.Contains(got.Body.String(), "docs/guide/consul.md")
		if got.Code != status || helpful != (status == http.StatusNotImplemented) {
			t.Errorf("%s: got %d %s, want %d", request, got.Code, got.Body, status)
		}
	}
}

func TestOtherPartitionsAreRejected(t *testing.T) {
	t.Parallel()

	request := httptest.NewRequestWithContext(t.Context(), http.MethodGet, "/v1/catalog/services", nil)
	request.Header.Set("X-Consul-Partition", "other")

	got := httptest.NewRecorder()
	new(Server).handler().ServeHTTP(got, request)

	if got.Code != http.StatusBadRequest {
		t.Errorf("got %d %s, want 400", got.Code, got.Body)
	}
}
