package token

import (
	"cmp"
	"context"
	"fmt"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
)

// grantsText describes the permissions and lifetime that a token would have.
func grantsText(policies, roles []string, ttl catalog.Duration) string {
	var parts []string
	if len(policies) > 0 {
		parts = append(parts, "policies "+strings.Join(policies, ", "))
	}
	if len(roles) > 0 {
		parts = append(parts, "roles "+strings.Join(roles, ", "))
	}
	if ttl > 0 {
		parts = append(parts, "valid for "+ttl.Std().String())
	}
	return strings.Join(parts, "; ")
}

// deletionChanges describes the dry run of a token's deletion.
func deletionChanges(accessor string, gone client.DeletedToken) []cli.Change {
	changes := []cli.Change{{Kind: "token", Name: accessor, Change: client.ChangeDeleted}}

	if also := gone.Revoked; also != nil {
		changes[0].Detail = fmt.Sprintf("%d unused join tokens and %d peering tokens would also be revoked", also.JoinTokens, also.PeeringTokens)
		for _, descendant := range also.Tokens {
			changes = append(changes, cli.Change{Kind: "token", Name: descendant, Change: client.ChangeDeleted})
		}
	}

	return changes
}

// joinTokenChange describes the dry run of a join token's creation.
func joinTokenChange(req client.JoinTokenRequest) cli.Change {
	detail := fmt.Sprintf("valid for %s; services: %s", cmp.Or(req.TTL.Std(), acl.DefaultJoinTTL), cmp.Or(strings.Join(req.Services, ", "), "none"))
	if req.Reusable() {
		detail += fmt.Sprintf("; up to %d uses", req.MaxUses)
	}
	if req.ForgetAfter > 0 {
		detail += "; nodes are forgotten after " + req.ForgetAfter.String()
	}

	return cli.Change{Kind: "join-token", Name: req.Names(), Change: client.ChangeCreated, Detail: detail}
}

// findJoinToken looks up a join token. Its error doesn't repeat the accessor, which may be the token itself by mistake.
func findJoinToken(ctx context.Context, api *client.Client, accessor string) (client.JoinTokenInfo, error) {
	all, err := api.JoinTokens(ctx, "")
	for _, token := range all.Tokens {
		if token.Accessor == accessor {
			return token, nil
		}
	}

	return client.JoinTokenInfo{}, cmp.Or(err, cli.Fail(cli.ExitNotFound, "no join token has this accessor"))
}
