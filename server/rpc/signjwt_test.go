package rpc_test

import (
	"fmt"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/meshd/meshd/ca/svid"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/rpc"
)

func TestSignJWT(t *testing.T) {
	t.Parallel()
	c := start(t, rpc.Config{SignRate: 0.5, SignJWT: func(svid.Request) (string, error) { return "token", nil }})
	c.listen()
	a := c.dial(c.join("vm-a", "web", "batch"))
	register(t, a, definition(t, "vm-a", web(""), catalog.HealthPassing))
	sign := func(client meshpb.MeshClient, id string, ttl uint32) codes.Code {
		_, err := client.SignJWT(t.Context(), &meshpb.SignJWTRequest{Id: id, Audience: []string{"api"}, TtlSeconds: ttl})
		return status.Code(err)
	}
	const services = "spiffe://" + trustDomain + "/ns/default/svc/"
	for name, row := range map[string][2]codes.Code{
		"its own service":           {sign(a, services+"web", 60), codes.OK},
		"for too long":              {sign(a, services+"web", 3601), codes.InvalidArgument},
		"another service":           {sign(a, services+"api", 60), codes.PermissionDenied},
		"permitted, not registered": {sign(a, services+"batch", 60), codes.PermissionDenied},
		"another trust domain":      {sign(a, "spiffe://other.test/ns/default/svc/web", 60), codes.PermissionDenied},
		"the node":                  {sign(a, "spiffe://"+trustDomain+"/node/vm-a", 60), codes.InvalidArgument},
		"without a certificate":     {sign(c.dial(nil), services+"web", 60), codes.Unauthenticated},
	} {
		if row[0] != row[1] {
			t.Errorf("%s: %s, want %s", name, row[0], row[1])
		}
	}
	for i := 0; sign(a, services+"web", 60) != codes.ResourceExhausted; i++ {
		if i == 100 {
			t.Fatal("tokens have no limit")
		}
	}
	who := newIdentity(t)
	res, err := a.Sign(t.Context(), &meshpb.SignRequest{Id: services + "web", Csr: who.csr})
	if err != nil {
		t.Fatalf("a certificate after too many tokens: %v", err)
	}
	const want = "[web.default.service.mesh web.default.virtual.mesh web.service.mesh web.virtual.mesh]"
	if got := fmt.Sprint(who.leaf(t, res.GetChain()).Chain()[0].DNSNames); got != want {
		t.Errorf("DNS names %s, want %s", got, want)
	}
}
