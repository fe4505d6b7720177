//go:build integration

package consultest_test

import (
	"fmt"
	"net/http/httptest"
	"testing"

	"github.com/meshd/meshd/server/client"
	ct "github.com/meshd/meshd/tests/interop/consultest"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestDefaultTokenOnNomadClient(t *testing.T) {
	t.Parallel()

	store := httptest.NewServer(new(kvStandIn))
	t.Cleanup(store.Close)

	m := ct.NewMesh(t)
	nomads, own := m.Token(t, "admin").Secret, m.Token(t, "admin").Secret
	settings := fmt.Sprintf("default_token_file = %q\nkv { servers = [%q] }", ct.File(t, "token", nomads+":default"), store.URL)
	h := m.Join(t, "a", settings, fmt.Sprintf("nomad { address = %q }", "http://"+ct.At(ct.Port())), "*")

	ct.Check(t, ct.SDK(t, h.API, nomads).Agent().ServiceRegister(ct.Service(t, "web", "web")))

	const readOnly, noKey = "403 Permission denied: on a Nomad client, a request without a token", "403 Permission denied: on a Nomad client, the default token"

	for _, row := range []struct{ token, request, want string }{
		{"", "GET /v1/catalog/nodes", `"Node":"a"`},
		{"", "GET /v1/agent/services", `"web"`},
		{"", "GET /v1/kv/a", "200 default"},
		{nomads + ":default", "GET /v1/kv/a", "200 default"},

		{"", "PUT /v1/agent/service/register", readOnly},
		{"", "PUT /v1/agent/service/deregister/web", readOnly},
		{"", "PUT /v1/agent/service/maintenance/web?enable=true", readOnly},
		{"", "PUT /v1/agent/maintenance?enable=true", readOnly},
		{"", "PUT /v1/agent/check/register", readOnly},
		{"", "PUT /v1/agent/check/fail/service:web", readOnly},
		{"", "POST /v1/agent/connect/authorize", readOnly},
		{"", "PUT /v1/config", readOnly},
		{nomads, "PUT /v1/agent/check/pass/service:web", "200"},

		{"", "GET /v1/agent/connect/ca/leaf/web", noKey},
		{nomads, "GET /v1/agent/connect/ca/leaf/web", noKey},
		{nomads + ":other", "GET /v1/agent/connect/ca/leaf/web", noKey},
		{own, "GET /v1/agent/connect/ca/leaf/web", "PRIVATE KEY"},
	} {
		got, _ := ct.Call(t, h.API, row.token, row.request)
		has(t, got, row.want)
	}
}

func TestChosenSecretsAreNotForwarded(t *testing.T) {
	t.Parallel()

	const (
		meshUUID, meshText   = "11111111-2222-4333-8444-555555555555", "a-secret-that-an-operator-of-the-mesh-chose"
		consulUUID, lateUUID = "aaaaaaaa-bbbb-4ccc-8ddd-eeeeeeeeeeee", "aaaaaaaa-bbbb-4ccc-8ddd-ffffffffffff"
	)

	store := new(kvStandIn)
	web := httptest.NewServer(store)
	t.Cleanup(web.Close)

	m := ct.NewMesh(t)
	for _, secret := range []string{meshUUID, meshText} {
		check.Must(m.Admin.CreateToken(t.Context(), client.TokenRequest{Policies: []string{"admin"}, Secret: secret}))
	}

	h := m.Join(t, "a", fmt.Sprintf("kv { servers = [%q] }", web.URL), "")
	call := func(token, request string) string {
		got, _ := ct.Call(t, h.API, token, request)
		return got
	}

	for token, want := range map[string]string{
		consulUUID:                  "200 " + consulUUID,
		meshUUID:                    "403 anonymous",
		meshUUID + ":" + consulUUID: "200 " + consulUUID,
		meshText + ":" + consulUUID: "200 " + consulUUID,
		meshText + ":short":         "403 anonymous",
		"short:" + meshUUID:         "403 anonymous",
	} {
		has(t, call(token, "GET /v1/kv/a"), want)
	}
	has(t, call(meshUUID+":"+consulUUID, "GET /v1/catalog/nodes"), `"Node":"a"`)

	// Without the servers, a known Consul token keeps its locks, and an unknown secret stays on the host.
	m.Server.Stop()
	h.Agent.Restart()
	ct.Eventually(t, consulUUID, func() string { return ct.Get(h.API + "/v1/kv/a?token=" + consulUUID) })
	has(t, call(lateUUID, "GET /v1/kv/a"), "500 No cluster leader")
	has(t, call(meshUUID+":"+lateUUID, "GET /v1/kv/a"), "200 "+lateUUID)
	has(t, call(meshUUID, "GET /v1/kv/a"), "403 anonymous")

	if store.saw(meshUUID) || store.saw(meshText) {
		t.Error("Consul received a meshd token")
	}
}
