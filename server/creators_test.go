package server_test

import (
	"strings"
	"testing"

	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/meshpb"
)

func (l logins) wantCreatorState(token issued, want client.JoinTokenCreatorState) {
	l.Helper()

	listed := certain(l.admin.JoinTokens(l.Context(), token.node)).Tokens
	if len(listed) != 1 || listed[0].CreatorState != want {
		l.Errorf("join tokens for %s: %+v, want the creator state %q", token.node, listed, want)
	}
}

func TestJoinTokensOutliveTheirCreators(t *testing.T) {
	t.Parallel()
	l, ctx := newLogins(t), t.Context()
	cascade := client.DeleteTokenOptions{Cascade: true}

	logIn := func() (*client.Client, string) {
		api := l.as(certain(l.login()).Secret)
		return api, certain(api.Whoami(t.Context())).Token.Accessor
	}
	inviteAndLogOut := func(node string) (issued, string) {
		api, accessor := logIn()
		token := l.invite(api, client.JoinTokenRequest{Node: node})
		l.wantCreatorState(token, "")

		certain(api.Logout(t.Context()))
		l.wantCreatorState(token, client.JoinTokenCreatorInactive)
		return token, accessor
	}

	pipeline := certain(l.admin.CreateToken(ctx, adminWith("")))
	demoted := l.invite(l.as(pipeline.Secret), client.JoinTokenRequest{Node: "demoted"})
	l.wantCreatorState(demoted, "")
	certain(l.admin.UpdateToken(ctx, pipeline.Token.Accessor, client.TokenUpdate{Policies: []string{"read-only"}}, false))
	l.wantCreatorState(demoted, client.JoinTokenCreatorUnauthorized)

	// A creator can be deleted even after its record is gone.
	orphan, gone := inviteAndLogOut("orphan")
	certain(l.admin.DeleteTokenWith(ctx, gone, cascade))
	l.joins(orphan, meshpb.ReasonTokenUnknown)

	// Neither the end of a login nor the deletion of another one stops hosts from joining.
	kept, _ := inviteAndLogOut("kept")
	earlier, _ := inviteAndLogOut("earlier")
	_, accessor := logIn()
	l.wantCreatorState(kept, "")

	deleted := certain(l.admin.DeleteTokenWith(ctx, accessor, client.DeleteTokenOptions{}))
	if !strings.Contains(strings.Join(deleted.Warnings, ""), earlier.accessor) {
		t.Errorf("the warnings %q don't name join token %s", deleted.Warnings, earlier.accessor)
	}
	l.joins(kept, "")

	// A cascade covers all of that user's logins, and no other creator.
	_, accessor = logIn()
	certain(l.admin.DeleteTokenWith(ctx, accessor, cascade))
	l.joins(earlier, meshpb.ReasonTokenUnknown)
	l.joins(demoted, "")
}
