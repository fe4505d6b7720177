// Package token implements the commands for API tokens and join tokens, and for checking their permissions.
package token

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/internal/credential"
	"github.com/meshd/meshd/internal/terminal"
	"github.com/meshd/meshd/server/client"
)

// Command returns the token command.
func Command(a *cli.App) *cobra.Command {
	return cli.Group(&cobra.Command{
		Use: "token", Aliases: []string{"tokens"}, Short: "Manage API tokens and join tokens",
		Long: `An API token authenticates a user or an application, and its access policies
determine what it can do. Commands refer to a token by its accessor, which is not
secret. The secret is printed once, on standard output, and cannot be retrieved
later. On a server, root and the server's user need no token.

To add a host to the mesh, create a join token with "meshctl token join".`,
	},
		cli.Reads(&cobra.Command{
			Use: "list", Short: "List API tokens, without their secrets", Args: cli.NoArgs,
			Example: "  meshctl token list\n  meshctl token list -o wide",
			RunE: a.Query(func(ctx context.Context, api *client.Client, _ []string) error {
				all, err := api.Tokens(ctx)
				if err != nil {
					return err
				}
				return a.Show(tokenTable(a, all.Tokens...), all.Tokens)
			}),
		}),
		cli.Reads(&cobra.Command{
			Use: "get ACCESSOR", Short: "Show an API token, without its secret", Args: cli.Existing("the accessor of a token"),
			Example: "  meshctl token get 1f0c6a41d5b92e83",
			RunE: a.Query(func(ctx context.Context, api *client.Client, args []string) error {
				t, err := api.Token(ctx, args[0])
				if err != nil {
					return err
				}
				return a.Show(tokenTable(a, t), t)
			}),
		}),
		a.Writes(tokenCreateCommand(a)), a.Writes(tokenUpdateCommand(a)), a.Writes(tokenRotateCommand(a)), a.Writes(tokenDeleteCommand(a)), a.Writes(joinCommand(a)),
		a.Writes(loginCommand(a)),
	)
}

func tokenTable(a *cli.App, tokens ...client.Token) cli.Table {
	date := func(t *time.Time) string {
		if t == nil {
			return ""
		}
		return t.UTC().Format(time.RFC3339)
	}
	t := cli.Table{Columns: []string{"ACCESSOR", "DESCRIPTION", "POLICIES", "ROLES", "EXPIRES", "CREATED", "BY", "ROTATED", "OLD SECRET UNTIL"}, Wide: 6}
	for _, one := range tokens {
		t.Add("token/"+one.Accessor, one.Accessor, one.Description, strings.Join(one.Policies, ","), strings.Join(one.Roles, ","),
			a.Expiry(one.Expires, one.Expired), a.Ago(one.Created), one.CreatedBy, date(one.Rotated), date(one.OldSecretUntil))
	}
	return t
}

func tokenCreateCommand(a *cli.App) *cobra.Command {
	var req client.TokenRequest
	var secretFile string
	c := &cobra.Command{
		Use: "create --policy POLICY", Short: "Create an API token and print its secret", Args: cli.Exactly(0, "no arguments; use --policy or --role"),
		Long: `Create an API token with access policies, roles or both. The secret is printed once,
and is the only thing on standard output. The new token cannot have more
permissions or a later expiry than the token that creates it.

For access to one namespace, use --read-namespace or --write-namespace. They attach
the policy namespace-NAME-read or namespace-NAME-write, and create it if necessary.`,
		Example: `  meshctl token create --write-namespace shop --description shop-team > shop.token
  meshctl token create --policy shop-deployer --ttl 24h --description deploy-ci > ci.token`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if len(req.Policies)+len(req.Roles)+len(req.ReadNamespaces)+len(req.WriteNamespaces) == 0 {
				return cli.Usage("a token needs --policy NAME or --role NAME, or else --read-namespace or --write-namespace; see meshctl policy list")
			}
			if req.TTL < 0 || req.TTL == 0 && cmd.Flags().Changed("ttl") {
				return cli.Usage("invalid --ttl %s: must be a positive duration such as 24h; omit the flag for a token that lasts as long as yours", req.TTL.Std())
			}
			would := cli.Change{Kind: "token", Name: req.Description, Change: client.ChangeCreated, Detail: grantsText(req)}
			return newToken(a, secretFile, &req.Secret, would,
				func(api *client.Client) (client.NewToken, error) { return createToken(cmd.Context(), a, api, req) })
		},
	}
	f := c.Flags()
	f.StringSliceVar(&req.Policies, "policy", nil, "access policy to attach; repeatable")
	f.StringSliceVar(&req.Roles, "role", nil, "role to attach; repeatable")
	f.StringSliceVar(&req.ReadNamespaces, "read-namespace", nil, "namespace whose resources the token can read; repeatable")
	f.StringSliceVar(&req.WriteNamespaces, "write-namespace", nil, "namespace whose resources the token can read, change and tap; repeatable")
	cli.DurationVar(c, &req.TTL, "ttl", "lifetime of the token (default: it expires with the token that creates it)")
	f.StringVar(&req.Description, "description", "", "human-readable description, such as deploy-ci")
	secretFlag(c, &secretFile)
	return c
}

func secretFlag(c *cobra.Command, path *string) {
	c.Flags().StringVar(path, "secret-file", "", "use the secret in this file (32 to 256 random characters), or - for standard input")
}

func tokenUpdateCommand(a *cli.App) *cobra.Command {
	var to client.TokenUpdate
	var force bool
	c := &cobra.Command{
		Use: "update ACCESSOR", Short: "Change a token's policies, roles, description or expiry", Args: cli.Exactly(1, "the accessor of a token"),
		Long: `Update an API token. --policy and --role each replace the entire list. The secret
and any fields that you don't specify are unchanged.`,
		Example: "  meshctl token update 1f0c6a41d5b92e83 --policy shop-deployer --policy read-only",
		RunE: func(cmd *cobra.Command, args []string) error {
			given := cmd.Flags().Changed
			if to.TTL < 0 || to.TTL == 0 && given("ttl") {
				return cli.Usage("invalid --ttl %s: must be a positive duration such as 24h; to revoke a token now, delete it", to.TTL.Std())
			}
			if !given("policy") && !given("role") && !given("description") && !given("ttl") {
				return cli.Usage("nothing to update: specify --policy, --role, --description or --ttl")
			}
			api, err := a.Client()
			if err != nil {
				return err
			}
			was, err := api.Token(cmd.Context(), args[0])
			if err != nil {
				return err
			}
			if !given("policy") {
				to.Policies = was.Policies
			}
			if !given("role") {
				to.Roles = was.Roles
			}
			if !given("description") {
				to.Description = was.Description
			}
			is, err := api.UpdateToken(cmd.Context(), args[0], to, force)
			if a.DryRun {
				grants := client.TokenRequest{Policies: to.Policies, Roles: to.Roles, TTL: to.TTL}
				would := cli.Change{Kind: "token", Name: args[0], Change: client.ChangeUpdated, Detail: grantsText(grants)}
				return a.FinishDryRun(err, would)
			}
			if err != nil {
				return err
			}
			return a.ShowText(terminal.Line(tokenText(is))+"\n", tokenTable(a, is), is)
		},
	}
	f := c.Flags()
	f.StringSliceVar(&to.Policies, "policy", nil, "access policy to attach, replacing the token's current policies; repeatable")
	f.StringSliceVar(&to.Roles, "role", nil, "role to attach, replacing the token's current roles; repeatable")
	cli.DurationVar(c, &to.TTL, "ttl", "new lifetime, counted from now (default: keep the current expiry)")
	f.StringVar(&to.Description, "description", "", "new description")
	f.BoolVar(&force, "force", false, "update the token even if that leaves no token with full permissions")
	return c
}

func tokenRotateCommand(a *cli.App) *cobra.Command {
	var req client.RotateRequest
	var secretFile string
	c := &cobra.Command{
		Use: "rotate ACCESSOR", Short: "Replace a token's secret and print the new one", Args: cli.Exactly(1, "the accessor of a token"),
		Long: `Replace the secret of an API token. The new secret is printed once, and is the only
thing on standard output. The old secret stops working immediately, or after the
--grace period.`,
		Example: "  meshctl token rotate 1f0c6a41d5b92e83 --grace 1h > ci.token",
		RunE: func(cmd *cobra.Command, args []string) error {
			would := cli.Change{Kind: "token", Name: args[0], Change: "rotated", Detail: "the old secret would stop working immediately"}
			if req.Grace > 0 {
				would.Detail = "the old secret would remain valid for " + req.Grace.Std().String()
			}
			return newToken(a, secretFile, &req.Secret, would,
				func(api *client.Client) (client.NewToken, error) { return api.RotateToken(cmd.Context(), args[0], req) })
		},
	}
	cli.DurationVar(c, &req.Grace, "grace", "how long the old secret remains valid, up to 168h")
	secretFlag(c, &secretFile)
	return c
}

// newToken prints the token that call returns or, in a dry run, the change. It first reads secretFile, if any, into the request's secret.
func newToken(a *cli.App, secretFile string, secret *string, would cli.Change, call func(*client.Client) (client.NewToken, error)) error {
	api, err := a.QueryClient()
	if err != nil {
		return err
	}
	if *secret, err = ownSecret(a, secretFile); err != nil {
		return err
	}
	printsSecret := secretFile == "" || !a.Human() // otherwise, the user already has it
	if printsSecret {
		if err := a.ProtectOutput(); err != nil {
			return err
		}
	}
	made, err := call(api)
	if a.DryRun {
		return a.FinishDryRun(err, would)
	}
	if err != nil {
		return err
	}
	a.Note("%s", tokenText(made.Token))
	if !printsSecret {
		return nil
	}
	return showSecret(a, made.Secret, made)
}

// createToken creates a token, and warns if it has inherited the caller's expiry.
func createToken(ctx context.Context, a *cli.App, api *client.Client, req client.TokenRequest) (client.NewToken, error) {
	made, err := api.CreateToken(ctx, req)

	// Only for 0.7.0, which rejects the list as an unknown field: the next release can drop this.
	if rejected, ok := errors.AsType[*client.Error](err); ok && slices.ContainsFunc(rejected.Fields, func(f client.Field) bool {
		return f.Field == "read_namespaces" || f.Field == "write_namespaces"
	}) {
		return made, cli.Usage("the server is too old to create a token for a namespace: upgrade it, or write an access policy")
	}

	if err == nil && req.TTL == 0 && made.Token.Expires != nil {
		a.Warn([]string{fmt.Sprintf("the new token expires with yours, at %s, because a token cannot outlive its creator; "+
			"if it must last longer, create it with a longer-lived token or through a server's admin socket",
			made.Token.Expires.UTC().Format(time.RFC3339))})
	}

	return made, err
}

// ownSecret reads a secret that the operator supplied in a file.
func ownSecret(a *cli.App, path string) (string, error) {
	if path == "" {
		return "", nil
	}
	data, err := credential.ReadFileOrStdin(path, a.In)
	if err != nil {
		return "", fmt.Errorf("read the secret: %w", err)
	}
	secret := credential.Clean(data)
	if secret == "" {
		return "", cli.Usage("--secret-file %s is empty", path)
	}
	return secret, nil
}

// showSecret prints only the secret to standard output. With -o json or yaml, it prints value, which contains the secret.
func showSecret(a *cli.App, secret string, value any) error {
	if a.Format == "json" || a.Format == "yaml" {
		return a.Show(cli.Table{}, value)
	}
	_, err := fmt.Fprintln(a.Out, secret)
	return err
}

// tokenText describes a token in one line.
func tokenText(t client.Token) string {
	text := "token " + t.Accessor
	if t.Description != "" {
		text += " (" + t.Description + ")"
	}
	var has []string
	if len(t.Groups) > 0 {
		has = append(has, "groups "+strings.Join(t.Groups, ", "))
	}
	if len(t.Policies) > 0 {
		has = append(has, "policies "+strings.Join(t.Policies, ", "))
	}
	if len(t.Roles) > 0 {
		has = append(has, "roles "+strings.Join(t.Roles, ", "))
	}
	if t.Expires != nil {
		has = append(has, "until "+t.Expires.Local().Format(cli.Clock))
	}
	if t.OldSecretUntil != nil {
		has = append(has, "old secret valid until "+t.OldSecretUntil.Local().Format(cli.Clock))
	}
	if len(has) == 0 {
		return text
	}
	return text + ": " + strings.Join(has, ", ")
}

func tokenDeleteCommand(a *cli.App) *cobra.Command {
	var options client.DeleteTokenOptions
	c := &cobra.Command{
		Use: "delete ACCESSOR", Aliases: []string{"revoke"}, Short: "Revoke an API token immediately", Args: cli.Existing("the accessor of a token"),
		Long: `Revoke an API token immediately, close its watches, and revoke the unused join and
peering tokens that it created. Its secret cannot be used again.

If it created API tokens that are still valid, the command fails until you choose
--cascade or --keep-children. Use --cascade if the secret has leaked. It also works
after the token was deleted.

Deleting the last token with full permissions requires --force, and leaves a server's
admin socket as the only administrative access.`,
		Example: "  meshctl token delete 1f0c6a41d5b92e83\n  meshctl token delete 1f0c6a41d5b92e83 --cascade --dry-run",
		RunE: a.Query(func(ctx context.Context, api *client.Client, args []string) error {
			gone, err := api.DeleteTokenWith(ctx, args[0], options)
			a.Warn(gone.Warnings)
			if a.DryRun {
				return a.FinishDryRun(err, deletionChanges(args[0], gone, options)...)
			}
			if err != nil {
				return err
			}
			return a.ShowText(deletionText(gone), tokenTable(a, gone.Token), gone)
		}),
	}
	c.Flags().BoolVar(&options.Force, "force", false, "delete the token even if it is the last one with full permissions")
	c.Flags().BoolVar(&options.Cascade, "cascade", false, "also delete the tokens that it created, directly or indirectly")
	c.Flags().BoolVar(&options.KeepChildren, "keep-children", false, "keep the tokens that it created")
	cli.Exclusive(c, "cascade", "keep-children")
	return c
}

func deletionText(gone client.DeletedToken) string {
	var text strings.Builder
	also := cmp.Or(gone.Revoked, &client.RevokedWithToken{})
	for _, accessor := range append([]string{gone.Accessor}, also.Tokens...) {
		terminal.Fprintf(&text, "token %s: deleted\n", accessor)
	}
	if also.JoinTokens > 0 {
		terminal.Fprintf(&text, "unused join tokens revoked: %d\n", also.JoinTokens)
	}
	if also.PeeringTokens > 0 {
		terminal.Fprintf(&text, "unused peering tokens revoked: %d\n", also.PeeringTokens)
	}
	return text.String()
}
