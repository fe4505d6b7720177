package token

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
)

// This file predicts dry runs for servers up to 0.4.0, which have no dry-run routes. Scripts depend on its exit codes and JSON.

// checkGrants returns an error if a policy or role does not exist.
func checkGrants(ctx context.Context, api *client.Client, policies, roles []string) error {
	for kind, names := range map[client.Kind][]string{client.KindPolicy: policies, client.KindRole: roles} {
		for _, name := range names {
			_, err := api.Get(ctx, client.Ref{Kind: kind, Parts: []string{name}})
			if cli.UnlessDenied(err) != nil {
				return err
			}
		}
	}
	return nil
}

func checkChangeable(t client.Token) error {
	switch {
	case t.Expired:
		return cli.Fail(cli.ExitConflict, "token %s has expired\n  → create a new token", t.Accessor)
	case t.User != "":
		return cli.Fail(cli.ExitConflict, "token %s belongs to an OIDC login, so it can only be deleted", t.Accessor)
	case t.Workload != nil:
		return cli.Fail(cli.ExitConflict, "token %s belongs to a Nomad workload, so it can only be deleted", t.Accessor)
	}
	return nil
}

func legacyCreateToken(ctx context.Context, a *cli.App, api *client.Client, req client.TokenRequest) error {
	if err := cmp.Or(cli.Require(ctx, api, cli.WriteTo(acl.Tokens, "")), checkGrants(ctx, api, req.Policies, req.Roles)); err != nil {
		return err
	}
	return cli.ShowLegacyDryRun(a, cli.Change{Kind: "token", Name: req.Description, Change: client.ChangeCreated, Detail: grantsText(req.Policies, req.Roles, req.TTL)})
}

func legacyUpdateToken(ctx context.Context, a *cli.App, api *client.Client, t client.Token, to client.TokenUpdate) error {
	if err := cmp.Or(cli.Require(ctx, api, cli.WriteTo(acl.Tokens, t.Accessor)), checkChangeable(t), checkGrants(ctx, api, to.Policies, to.Roles)); err != nil {
		return err
	}
	return cli.ShowLegacyDryRun(a, cli.Change{Kind: "token", Name: t.Accessor, Change: client.ChangeUpdated, Detail: grantsText(to.Policies, to.Roles, to.TTL)})
}

func legacyRotateToken(ctx context.Context, a *cli.App, api *client.Client, accessor string, grace time.Duration) error {
	if grace < 0 || grace > acl.MaxGrace {
		return cli.Usage("invalid --grace %s: must be between 0s and %s", grace, acl.MaxGrace)
	}
	t, err := api.Token(ctx, accessor)
	if err := cmp.Or(cli.UnlessDenied(err), cli.Require(ctx, api, cli.WriteTo(acl.Tokens, accessor)), checkChangeable(t)); err != nil {
		return err
	}
	detail := "the old secret would stop working immediately"
	if grace > 0 {
		detail = "the old secret would remain valid for " + grace.String()
	}
	return cli.ShowLegacyDryRun(a, cli.Change{Kind: "token", Name: accessor, Change: "rotated", Detail: detail})
}

func legacyDeleteToken(ctx context.Context, a *cli.App, api *client.Client, accessor string, options client.DeleteTokenOptions) error {
	all, err := api.Tokens(ctx)
	if cli.UnlessDenied(err) != nil {
		return err
	}
	doomed := []string{accessor}
	for i := 0; options.Cascade && i < len(doomed); i++ {
		for _, t := range all.Tokens {
			if t.CreatedBy == "token:"+doomed[i] && !slices.Contains(doomed, t.Accessor) {
				doomed = append(doomed, t.Accessor)
			}
		}
	}

	token, err := api.Token(ctx, accessor)
	if cli.UnlessDenied(err) != nil && len(doomed) == 1 && (!options.Cascade || !leftJoinTokens(ctx, api, accessor)) {
		return err // --cascade also works for a deleted token, if something is left to revoke
	}

	changes := make([]cli.Change, len(doomed))
	for i, one := range doomed {
		if err := cli.Require(ctx, api, cli.WriteTo(acl.Tokens, one)); err != nil {
			return err
		}
		changes[i] = cli.Change{Kind: "token", Name: one, Change: client.ChangeDeleted}
	}
	if !options.Force && removesLastAdmin(ctx, api, all.Tokens, doomed) {
		return cli.Fail(cli.ExitConflict, "this would delete the last token with full permissions, which requires --force")
	}
	changes[0].Detail = deletionDetail(token, options)
	return cli.ShowLegacyDryRun(a, changes...)
}

// leftJoinTokens reports whether the caller can see a join token that has outlived an API token.
func leftJoinTokens(ctx context.Context, api *client.Client, accessor string) bool {
	all, err := api.JoinTokens(ctx, "")
	return err == nil && slices.ContainsFunc(all.Tokens, func(t client.JoinTokenInfo) bool {
		return t.CreatedBy == "token:"+accessor && t.CreatorState != ""
	})
}

// removesLastAdmin reports whether doomed includes every token with full permissions. Only an admin is sure to see all tokens.
func removesLastAdmin(ctx context.Context, api *client.Client, all []client.Token, doomed []string) bool {
	admin := func(accessor string) bool {
		can, err := api.Can(ctx, client.CanRequest{Verb: catalog.VerbWrite, Kind: "*", Accessor: accessor})
		return err == nil && can.Allowed
	}
	return admin("") && slices.ContainsFunc(doomed, admin) && !slices.ContainsFunc(all, func(t client.Token) bool {
		return t.User == "" && !t.Expired && !slices.Contains(doomed, t.Accessor) && admin(t.Accessor)
	})
}

func legacyJoinToken(ctx context.Context, a *cli.App, api *client.Client, req client.JoinTokenRequest) error {
	if err := req.Validate(); err != nil {
		return cli.Usage("invalid join token: %v", err)
	}
	ttl := cmp.Or(req.TTL.Std(), acl.DefaultJoinTTL)
	if ttl < 0 || ttl > acl.MaxJoinTTL && !req.Reusable() {
		return cli.Usage("invalid --ttl %s: must be positive and at most %s", ttl, acl.MaxJoinTTL)
	}
	if err := cli.Require(ctx, api, cli.WriteTo(acl.JoinTokens, req.Names())); err != nil {
		return err
	}
	for _, pattern := range req.Services {
		need := acl.WriteServices(pattern)
		if err := cli.Require(ctx, api, client.CanRequest{Verb: string(need.Verb), Kind: string(need.Resource), Namespace: need.Namespace, Name: need.Name}); err != nil {
			return err
		}
	}
	return cli.ShowLegacyDryRun(a, joinTokenChange(req))
}

func legacyRevokeJoinTokens(ctx context.Context, a *cli.App, api *client.Client, accessors []string) error {
	all, err := api.JoinTokens(ctx, "")
	if err != nil {
		return err
	}
	changes := make([]cli.Change, len(accessors))
	for n, accessor := range accessors {
		accessor = strings.TrimPrefix(accessor, "join-token/")
		i := slices.IndexFunc(all.Tokens, func(t client.JoinTokenInfo) bool { return t.Accessor == accessor })
		if i < 0 { // the argument is not echoed: it may be the token itself
			return cli.Fail(cli.ExitNotFound, "argument %d is not the accessor of a join token", n+1)
		}
		t := all.Tokens[i]
		if t.Used != nil {
			return cli.Fail(cli.ExitConflict, "cannot revoke join token %s: a host has already used it", accessor)
		}
		if err := cli.Require(ctx, api, cli.WriteTo(acl.JoinTokens, joinTokenNames(t))); err != nil {
			return err
		}
		changes[n] = cli.Change{Kind: "join-token", Name: accessor, Change: "revoked", Detail: "for node " + joinTokenNames(t)}
	}
	return cli.ShowLegacyDryRun(a, changes...)
}
