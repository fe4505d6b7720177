package sim_test

import (
	"context"
	"slices"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/model/sim"
	"github.com/meshd/meshd/tests/testutil/check"
)

const creatorRule = "a join token lasts until its creator is deleted"

// outliveCreator lets the creator of two join tokens expire or lose its permissions. The first token must still admit a host. The second
// must not, once the creator has been deleted.
func (w *world) outliveCreator(n *node, want client.JoinTokenCreatorState) {
	w.converge()
	w.Logf("create join tokens for %s, whose creator becomes %s", n.name, want)

	creator := send(w, (*client.Client).CreateToken, client.TokenRequest{Policies: []string{"admin"}, TTL: catalog.Duration(time.Minute)})
	time.Sleep(time.Second) // followers authenticate from their own state

	var first, second client.JoinToken

	server := pick(w, w.Servers)
	server.WithToken(creator.Secret, func(ctx context.Context, api *client.Client) {
		request := client.JoinTokenRequest{Node: n.name, Services: n.spec().Services, Replace: true, TTL: catalog.Duration(time.Hour)}
		first = check.Must(api.JoinToken(ctx, request))

		request.Node = "spare"
		second = check.Must(api.JoinToken(ctx, request))
	})

	if want == client.JoinTokenCreatorInactive {
		time.Sleep(time.Minute)
	} else {
		check.Must(server.API.UpdateToken(w.Context(), creator.Token.Accessor, client.TokenUpdate{Policies: []string{"read-only"}}, true))
	}

	listed := send(w, (*client.Client).JoinTokens, n.name).Tokens
	if !slices.ContainsFunc(listed, func(token client.JoinTokenInfo) bool { return token.CreatorState == want }) {
		w.violate(creatorRule, "no token's creator is listed as %s: %+v", want, listed)
	}

	w.joinWith(n, first.Token)

	w.Logf("delete the creator")
	check.Must(server.API.DeleteTokenWith(w.Context(), creator.Token.Accessor, client.DeleteTokenOptions{Force: true, Cascade: true}))

	intruder := w.boot(&node{name: "spare", service: n.service}, second.Token)
	time.Sleep(5 * time.Second)

	if len(intruder.Proxy.Plan().Leaves) > 0 {
		w.violate(creatorRule, "%s has joined", intruder)
	}

	intruder.PowerOff()
}

func (w *world) pickCreatorState() client.JoinTokenCreatorState {
	return pick(w, []client.JoinTokenCreatorState{client.JoinTokenCreatorInactive, client.JoinTokenCreatorUnauthorized})
}

func TestJoinTokensOutliveTheirCreators(t *testing.T) {
	t.Parallel()

	simulate(t, func(t *testing.T, mesh *sim.Mesh) {
		w := newWorld(t, mesh, 0, 1)

		w.outliveCreator(w.nodes[1], client.JoinTokenCreatorInactive)
		w.outliveCreator(w.nodes[2], client.JoinTokenCreatorUnauthorized)
		w.converge()
	})
}
