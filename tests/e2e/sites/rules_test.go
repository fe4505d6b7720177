//go:build integration

package sites_test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
	"github.com/meshd/meshd/tests/testutil/ports"
)

func routeTo(destination string) client.ApplyRequest {
	spec := fmt.Sprintf(`{"name": "api", "rules": [{"to": [{"service": %q}]}]}`, destination)

	return client.ApplyRequest{Resources: []client.Resource{{Kind: client.KindRoute, Spec: json.RawMessage(spec)}}}
}

// A route makes its callers use their identities elsewhere, so its owner can move only its own service.
func TestWritingARouteToAPeer(t *testing.T) {
	a := meshtest.Start(t, meshtest.Config{})
	admin := a.Servers[0].API
	a.Apply(`policy "api" { rules = [{ kinds = ["service"], namespace = "default", name = "api", verbs = ["read", "write"] }] }`)

	token := check.Must(admin.CreateToken(t.Context(), client.TokenRequest{Policies: []string{"api"}}))
	owner := check.Must(client.New(client.Config{
		Address: a.Servers[0].Address(), Roots: check.Must(admin.Roots(t.Context())), Token: ca.NewSecret([]byte(token.Secret)),
	}))
	t.Cleanup(owner.CloseIdleConnections)

	result := check.Must(owner.Apply(t.Context(), routeTo("b:api")))
	if warnings := strings.Join(result.Warnings, "\n"); !strings.Contains(warnings, "b:api is not exported") {
		t.Errorf("the warnings don't say that b:api is not exported:\n%s", warnings)
	}

	if _, err := owner.Apply(t.Context(), routeTo("b:billing")); client.CodeOf(err) != client.CodePermission {
		t.Errorf("the owner of api routes it to b:billing: %v", err)
	}

	check.Must(admin.Apply(t.Context(), routeTo("b:billing")))
}

// The route of a service that has never run in the caller's site works, but not for another mesh that takes the peer's name.
func TestRouteBelongsToOnePeer(t *testing.T) {
	a := meshtest.Start(t, meshtest.Config{})
	web := a.Join("vm-a", meshtest.HostConfig{})
	a.Meshctl("intention", "allow", "web", "*")

	routed, direct := web.DefineCaller("web", "api"), web.DefineCaller("probe", "b:api")
	caller := web.Client(&http.Transport{DisableKeepAlives: true})

	peerWith := func(name string) {
		b := a.StartNeighbor(name, meshtest.Config{})
		a.Peer("a", b, "b")
		a.Apply(`peer "b" { direct = ["127.0.0.0/8"] }`)

		b.Join("vm-"+name, meshtest.HostConfig{}).RunService("api", meshtest.Respond(name))
		b.Apply("export \"api\" { to = [\"a\"] }\nintention \"a:*\" \"api\" { action = \"allow\" }")
		meshtest.AwaitResponse(t, caller, direct, "200 [] "+name)
	}

	peerWith("first")
	check.Must(a.Servers[0].API.Apply(t.Context(), routeTo("b:api")))
	meshtest.AwaitResponse(t, caller, routed, "200 [] first")

	// An ingress gateway can follow the route, or name the peer mesh's service itself.
	port := ports.Free(t)
	web.DefineService("edge", `gateway { address = "127.0.0.1" }`)
	a.Apply(fmt.Sprintf(`
		intention "edge" "api" { action = "allow" }
		gateway "edge" {
			listeners = [{ name = "http", port = %d, protocol = "http" }]
			site "all" {
				hosts   = ["*"]
				service = "api"
				rules   = [{ match = { path = "/direct" }, to = [{ service = "b:api" }] }]
			}
		}`, port))

	for _, path := range []string{"/routed", "/direct"} {
		meshtest.AwaitResponse(t, caller, fmt.Sprint("http://127.0.0.1:", port, path), "200 [] first")
	}

	a.Meshctl("peer", "remove", "b")
	peerWith("second")

	if got := meshtest.Get(caller, routed); strings.HasPrefix(got, "200") {
		t.Errorf("the route leads to a different mesh with the same name: %s", got)
	}
}
