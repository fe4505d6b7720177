package rpc_test

import (
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/rpc"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/tests/testutil/check"
)

// oldLevel makes a handshake a stand-in for an agent that runs 0.6.0.
const oldLevel = catalog.MinFeatureLevel - 1

func TestOldAgentIsRefusedUntilItIsUpgraded(t *testing.T) {
	t.Parallel()

	cluster3(t, func(t *testing.T, c *several) {
		t.Helper()

		server, leaf := c.servers["s1"], c.nodes(1)[0]
		ctx := as(t.Context(), leaf)
		rejected := func() []rpc.RejectedHost {
			return c.servers["s2"].rpc.AskFleet(t.Context(), rpc.FleetRequest{Rejected: true}).RejectedHosts()
		}

		// This is what an earlier release has stored.
		before := server.dialPipe(leaf, "a")
		registrations := []*meshpb.Registration{definition(t, "vm-0", api("a"), catalog.HealthPassing)}
		check.Must(server.rpc.Register(ctx, &meshpb.RegisterRequest{Session: "a", Registrations: registrations}))
		check.Must(server.rpc.Sign(ctx, &meshpb.SignRequest{Id: spiffe.Service(trustDomain, "default", "api").String(), Csr: newIdentity(t).csr}))
		before.cut()
		wait(time.Minute)
		server.update(func(tx *state.Tx) error {
			status, _ := state.NodeStatuses.Get(tx, "vm-0")
			status.Value.FeatureLevel = oldLevel

			return state.NodeStatuses.Put(tx, "vm-0", status.Value)
		})

		_, err := server.tryPipe(ctx, &meshpb.Hello{Session: "a", Version: "v0.6.0", FeatureLevel: oldLevel})
		if reasonOf(err) != meshpb.ReasonTooOld || !strings.Contains(err.Error(), catalog.UpgradeAdvice) || !c.lease("vm-0").Lost {
			t.Fatalf("got %v and the lease %+v, want a refusal with the upgrade path", err, c.lease("vm-0"))
		}

		hosts := rejected()
		if len(hosts) != 1 || hosts[0].Version != "v0.6.0" || !hosts[0].NodeExpires.Equal(leaf.NotAfter()) || !hosts[0].ServicesExpire.After(time.Now()) {
			t.Errorf("got the rejected hosts %+v, want vm-0 with its version and expiry times", hosts)
		}

		deny := server.intention("web", "api", intentions.Deny)
		progress, _ := server.rpc.Propagation(t.Context(), deny, []catalog.Name{name("api")})
		if got := progress[0]; got.Proxies != 1 || got.Applied != 0 || len(got.Rejected) != 1 {
			t.Errorf("got the propagation %+v, want one rejected proxy", got)
		}

		check.Must(c.servers["s3"].tryPipe(ctx, &meshpb.Hello{Session: "b", FeatureLevel: catalog.MinFeatureLevel}))
		wait(time.Second)

		if hosts := rejected(); len(hosts) > 0 {
			t.Errorf("got the rejected hosts %+v after the upgrade", hosts)
		}
	})
}

func TestOldAgentCannotJoin(t *testing.T) {
	t.Parallel()

	cluster3(t, func(t *testing.T, c *several) {
		t.Helper()

		server := c.servers["s1"]
		reported := func() int {
			return len(server.rpc.AskFleet(t.Context(), rpc.FleetRequest{Rejected: true}).RefusedJoins())
		}

		request := &meshpb.JoinRequest{Secret: []byte("guess"), Csr: newIdentity(t).csr, Node: "vm-a", Version: "v0.6.0", FeatureLevel: oldLevel}
		if _, err := server.rpc.Join(t.Context(), request); err == nil || reported() != 0 {
			t.Errorf("without a token: got %v and %d reports, want an error and none", err, reported())
		}

		request.Secret = server.token("vm-a", false, "web")
		if _, err := server.rpc.Join(t.Context(), request); reasonOf(err) != meshpb.ReasonTooOld || reported() != 1 {
			t.Errorf("with a token: got %v and %d reports, want a refusal and one", err, reported())
		}

		request.Csr, request.FeatureLevel = newIdentity(t).csr, catalog.MinFeatureLevel
		if _, err := server.rpc.Join(t.Context(), request); err != nil || reported() != 0 {
			t.Errorf("after the upgrade: got %v and %d reports, want the token to be unused", err, reported())
		}
	})
}
