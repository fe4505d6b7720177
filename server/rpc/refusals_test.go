package rpc_test

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/rpc"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestRefusedJoins(t *testing.T) {
	t.Parallel()

	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(context.Background())
		c, stopped := startIn(ctx, t, rpc.Config{}, store.NewMemory(), newAuthority(t))

		defer stopped()
		defer cancel()

		refuse := func(node string, secret []byte) *meshpb.JoinRequest {
			t.Helper()

			request := &meshpb.JoinRequest{FeatureLevel: catalog.FeatureLevel, Secret: secret, Csr: newIdentity(t).csr, Node: node}
			if _, err := c.rpc.Join(ctx, request); err == nil {
				t.Fatalf("%s joined", node)
			}

			return request
		}

		type reasons map[string]meshpb.Reason

		expect := func(want reasons) {
			t.Helper()

			got := reasons{}

			for _, hosts := range c.rpc.AskFleet(ctx, rpc.FleetRequest{Rejected: true}).RefusedJoins() {
				for _, host := range hosts {
					got[host.Name] = host.Reason
				}
			}

			if diff := cmp.Diff(want, got); diff != "" {
				t.Fatalf("refused joins (-want +got):\n%s", diff)
			}
		}

		spent := c.groupToken(func(token *acl.JoinToken) { token.Uses = token.MaxUses })
		expired := c.groupToken(func(token *acl.JoinToken) { token.Expires = time.Now() })
		revoked := c.groupToken()

		<-time.After(time.Second)
		c.update(func(tx *state.Tx) error {
			state.RevokeJoinTokens(tx, []string{acl.Hash(revoked)})
			return nil
		})

		refuse("vm-guess", []byte("guess"))
		refuse("vm-a", spent)
		refuse("vm-b", expired)
		refuse("vm-c", revoked)
		misnamed := refuse("localhost", c.token("vm-d", false))
		expect(reasons{
			"vm-a": meshpb.ReasonTokenUsed, "vm-b": meshpb.ReasonTokenExpired, "vm-c": meshpb.ReasonTokenUnknown, "localhost": meshpb.ReasonTokenNode,
		})

		// Joining clears a refusal, even under another name.
		c.join("vm-a")
		misnamed.Node = "vm-d"
		_, err := c.rpc.Join(ctx, misnamed)
		check.NoError(t, err)

		// A token keeps only its eight latest hosts, and doesn't displace those of other tokens.
		want := reasons{"vm-b": meshpb.ReasonTokenExpired}

		for i := range 8 {
			want[refuse(fmt.Sprintf("vm-%d", i), revoked).GetNode()] = meshpb.ReasonTokenUnknown
		}

		expect(want)

		<-time.After(11 * time.Minute)
		expect(reasons{})
	})
}
