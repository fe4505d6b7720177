//go:build integration

package consul_test

import (
	"encoding/json"
	"fmt"
	"maps"
	"net/url"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/hashicorp/consul/api"

	ct "github.com/meshd/meshd/tests/interop/consultest"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/consulcmd"
)

// essence keeps the fields that don't tell which program answered.
func essence(value any, version consulcmd.Version) any {
	switch v := value.(type) {
	case []any:
		for i := range v {
			v[i] = essence(v[i], version)
		}
	case map[string]any:
		if _, isNode := v["Node"].(string); isNode && v["Address"] != nil {
			delete(v, "ID")
			delete(v, "Meta")
		}
		if _, isService := v["Service"].(string); isService && version < consulcmd.Recent {
			delete(v, "Datacenter") // Consul 1.8 doesn't report it
		}
		if v["CheckID"] != nil { // the mesh's catalog keeps only the ID and the verdict
			return []any{v["CheckID"], v["Node"], v["Status"], v["ServiceID"], v["ServiceName"], v["ServiceTags"]}
		}
		maps.DeleteFunc(v, func(key string, field any) bool {
			return field == nil || field == "" || fmt.Sprint(field) == "map[]" || slices.Contains(strings.Fields(
				"CreateIndex ModifyIndex ContentHash TaggedAddresses ServiceTaggedAddresses NodeMeta Proxy ServiceProxy consul"), key)
		})
		for key := range v {
			v[key] = essence(v[key], version)
		}
	}
	return value
}

// awaitSync waits until the catalog has the same service checks as the agent. Every service in the test has one.
func awaitSync(t *testing.T, address, token string) {
	t.Helper()

	client := check.Must(api.NewClient(&api.Config{Address: address, Token: token}))

	check.Within(t, check.Timeout, "the catalog follows the agent at "+address, func() string {
		inAgent := map[string]string{}
		for id, local := range check.Must(client.Agent().Checks()) {
			inAgent[id] = local.Status
		}

		checks, _, err := client.Health().State(api.HealthAny, nil)
		check.NoError(t, err)

		inCatalog := map[string]string{}
		for _, synced := range checks {
			if synced.ServiceID != "" {
				inCatalog[synced.CheckID] = synced.Status
			}
		}

		return cmp.Diff(inAgent, inCatalog)
	})
}

// TestSameAnswers sends the same requests to the mesh and to a Consul.
func TestSameAnswers(t *testing.T) {
	// The streaming backend never reports a known leader.
	m, c := ct.NewMesh(t), ct.RealConsul(t, consulcmd.Packaged, "-hcl", "use_streaming_backend = false")
	h, token := m.Join(t, "c1", "", "", "*"), m.Token(t, "admin").Secret
	register := func(fields string) string {
		return fmt.Sprintf(`PUT /v1/agent/service/register {"Address": "127.0.0.1", "Port": %d, %s}`, ct.App(t, ""), fields)
	}
	filter := func(path, expression string) string {
		return "GET /v1/" + path + "?filter=" + url.QueryEscape(expression)
	}
	nativeServices := filter("catalog/services", `v in ServiceMeta and ServiceConnect.Native == true`)
	requests := []string{
		register(`"Name": "web", "ID": "web-1", "Tags": ["a", "b"], "Meta": {"v": "1"}, "Check": {"TTL": "1h", "Status": "passing"}`),
		register(`"name": "web", "id": "web-2", "tags": ["a"], "weights": {"passing": 3, "warning": 3}, "checks": [{"ttl": "1h"}, {"ttl": "1h"}]`),
		register(`"Name": "My_DB", "Meta": {"v": "2"}, "Connect": {"Native": true}, "Check": {"CheckID": "sql", "TTL": "1h"}`),
		register(`"ID": "nameless"`),
		"PUT /v1/agent/check/warn/service:web-2:1?note=slow", `PUT /v1/agent/check/update/service:web-2:2 {"Status": "passing"}`,
		`PUT /v1/agent/check/update/sql {"Status": "fine"}`, "PUT /v1/agent/check/pass/none", "PUT /v1/agent/service/deregister/none",
		`PUT /v1/agent/check/register {"Name": "tables", "ServiceID": "My_DB", "TTL": "1h"}`,
		filter("health/service/web", `Checks.Status == warning`), filter("health/service/web", `Checks.Status != passing`),
		filter("health/service/web", `Service.Meta.v != 1`), filter("health/service/web", `not (b in Service.Tags) or Node.Node matches "^x"`),
		filter("health/service/web", `Service.Meta is empty`), filter("health/service/web", `Service.Weights.Passing == 3 and Service.Kind == ""`),
		nativeServices, filter("catalog/service/web", `ServiceTags contains b`),
		filter("agent/services", `Meta["v"] == "1"`), filter("agent/checks", `Status != passing`), filter("health/state/any", `ServiceName == web`),
		filter("catalog/node-services/c1", `Service == web`), filter("catalog/nodes", `Node != c1`),
	}
	for path := range strings.FieldsSeq(`
		agent/services agent/checks agent/service/web-1 agent/service/none agent/health/service/id/web-1 agent/health/service/name/My_DB?format=text
		agent/health/service/name/web?format=text agent/health/service/id/none catalog/datacenters catalog/nodes catalog/node/c1 catalog/node/none
		catalog/node-services/none catalog/services catalog/services?node-meta=a:b catalog/service/web catalog/service/web?tag=a&tag=B catalog/service/none
		catalog/connect/My_DB health/service/web health/service/WEB?passing health/service/web?passing=false health/service/web?passing=maybe
		health/service/web?stale health/service/web?consistent health/service/web?stale&consistent health/service/none health/connect/My_DB
		health/checks/web health/state/critical health/state/warning health/node/none health/service/web?index=1 health/service/web?index=x
		health/service/web?wait=1 health/service/web?index=9999999999999999&wait=50ms health/service/web?dc=dc9 agent/service/register nothing`) {
		requests = append(requests, "GET /v1/"+path)
	}
	requests = append(requests, "PUT /v1/agent/check/deregister/tables", "PUT /v1/agent/service/maintenance/web-1",
		"PUT /v1/agent/service/maintenance/web-1?enable=true", "GET /v1/agent/checks", "GET /v1/health/service/web?passing",
		"PUT /v1/agent/service/deregister/web-1", "GET /v1/catalog/services")

	// These responses differ from Consul's on purpose. Clients would take its 404 for a missing object.
	differences := map[string]string{"GET /v1/nothing": "501 "}
	version := consulcmd.Require(t, consulcmd.Packaged).Version
	if version < consulcmd.Recent { // the mesh follows recent versions
		differences["PUT /v1/agent/check/pass/none"] = "404 "
		differences["PUT /v1/agent/service/deregister/none"] = "404 "
		differences[nativeServices] = `200 {"My_DB":[]}`
	}

	for _, request := range requests {
		if strings.HasPrefix(request, "GET") {
			awaitSync(t, c.Address, ct.RootToken)
			awaitSync(t, h.API, token)
		}

		if want, differs := differences[request]; differs {
			if response, _ := ct.Call(t, h.API, token, request); !strings.HasPrefix(response, want) {
				t.Errorf("%s: got %q, want the prefix %q", request, response, want)
			}
			continue
		}
		ask := func(address, token string) any {
			answer, header := ct.Call(t, address, token, request)
			var body any
			if answer[:3] != "200" || json.Unmarshal([]byte(answer[4:]), &body) != nil {
				return answer[:3]
			}
			return []any{
				essence(body, version),
				header.Get("X-Consul-Index") > "0", header.Get("X-Consul-KnownLeader"), header.Get("X-Consul-LastContact"),
			}
		}
		if diff := cmp.Diff(ask(c.Address, ct.RootToken), ask(h.API, token)); diff != "" {
			t.Errorf("%s (-consul +mesh):\n%s", request, diff)
		}
	}
	t.Log(len(requests), "requests")
}
