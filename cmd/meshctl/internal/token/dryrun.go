package token

import (
	"cmp"
	"fmt"
	"strings"

	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
)

// grantsText describes the permissions and lifetime that a token would have.
func grantsText(req client.TokenRequest) string {
	var parts []string

	add := func(label string, names []string) {
		if len(names) > 0 {
			parts = append(parts, label+" "+strings.Join(names, ", "))
		}
	}

	add("policies", req.Policies)
	add("roles", req.Roles)
	add("read access to", req.ReadNamespaces)
	add("write access to", req.WriteNamespaces)

	if req.TTL > 0 {
		parts = append(parts, "valid for "+req.TTL.Std().String())
	}

	return strings.Join(parts, "; ")
}

// deletionChanges describes the dry run of a token's deletion.
func deletionChanges(accessor string, gone client.DeletedToken, options client.DeleteTokenOptions) []cli.Change {
	changes := []cli.Change{{Kind: "token", Name: accessor, Change: client.ChangeDeleted, Detail: deletionDetail(gone.Token, options)}}

	if also := gone.Revoked; also != nil {
		for _, descendant := range also.Tokens {
			changes = append(changes, cli.Change{Kind: "token", Name: descendant, Change: client.ChangeDeleted})
		}
	}

	return changes
}

func deletionDetail(token client.Token, options client.DeleteTokenOptions) string {
	detail := "its unused join and peering tokens would also be revoked"
	if options.Cascade && token.User != "" {
		detail += ", along with the join tokens from this user's other logins"
	}

	if options.Cascade && token.Pipeline != "" {
		detail += ", along with the join tokens from this pipeline's other logins"
	}

	return detail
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
