package main

import (
	"cmp"
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/internal/credential"
	"github.com/meshd/meshd/internal/terminal"
	"github.com/meshd/meshd/server/client"
)

func tokenCommand(a *cli.App) *cobra.Command {
	return cli.Group(&cobra.Command{
		Use: "token", Short: "tokens: of people and programs, and of hosts that join",
		Long: `A token says who calls the servers, and its policies what it may do. It is named
by its accessor, which is no secret; the secret is shown once, alone on standard
output, and kept nowhere. On a server, root and the server's user need no token.`,
	},
		&cobra.Command{
			Use: "list", Short: "list tokens, without their secrets", Args: cli.NoArgs,
			RunE: a.Query(func(ctx context.Context, api *client.Client, _ []string) error {
				all, err := api.Tokens(ctx)
				if err != nil {
					return err
				}
				return a.Show(tokenTable(a, all.Tokens...), all.Tokens)
			}),
		},
		&cobra.Command{
			Use: "get ACCESSOR", Short: "show one token, without its secret", Args: cli.Existing("the accessor of a token"),
			RunE: a.Query(func(ctx context.Context, api *client.Client, args []string) error {
				t, err := api.Token(ctx, args[0])
				if err != nil {
					return err
				}
				return a.Show(tokenTable(a, t), t)
			}),
		},
		tokenCreateCommand(a), tokenUpdateCommand(a), tokenRotateCommand(a), tokenDeleteCommand(a), joinCommand(a),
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
		Use: "create --policy POLICY", Short: "make a token and print its secret alone", Args: cli.Exactly(0, "no arguments; use --policy or --role"),
		Long: `create makes a token with policies, roles or both, and prints its secret alone on
standard output, this once. It may do no more, and lasts no longer, than the one
that makes it.`,
		Example: "  meshctl token create --policy shop-deployer --ttl 24h --description deploy-ci > ci.token",
		RunE: func(cmd *cobra.Command, _ []string) error {
			if len(req.Policies)+len(req.Roles) == 0 {
				return cli.Usage("what may it do? use --policy NAME or --role NAME; meshctl policy list has the policies")
			}
			if req.TTL < 0 || req.TTL == 0 && cmd.Flags().Changed("ttl") {
				return cli.Usage("--ttl %s: write a duration such as 24h; without the flag there is no end", req.TTL.Std())
			}
			return newToken(a, secretFile, &req.Secret, func(api *client.Client) (client.NewToken, error) { return api.CreateToken(cmd.Context(), req) })
		},
	}
	f := c.Flags()
	f.StringSliceVar(&req.Policies, "policy", nil, "policy that it gets; may be repeated")
	f.StringSliceVar(&req.Roles, "role", nil, "role that it gets; may be repeated")
	cli.DurationVar(c, &req.TTL, "ttl", "how long it is good (default: as long as the token that makes it)")
	f.StringVar(&req.Description, "description", "", "what people call it, as in deploy-ci")
	secretFlag(c, &secretFile)
	return c
}

func secretFlag(c *cobra.Command, path *string) {
	c.Flags().StringVar(path, "secret-file", "", "file with a secret of your own, 32 to 256 random characters; -: standard input")
}

func tokenUpdateCommand(a *cli.App) *cobra.Command {
	var to client.TokenUpdate
	var force bool
	c := &cobra.Command{
		Use: "update ACCESSOR", Short: "change what a token may do, but not its secret", Args: cli.Exactly(1, "the accessor of a token"),
		Long: `update changes what is given: --policy and --role each replace the whole list. The
rest stays, and so does the secret.`,
		Example: "  meshctl token update 1f0c6a41d5b92e83 --policy shop-deployer --policy read-only",
		RunE: func(cmd *cobra.Command, args []string) error {
			given := cmd.Flags().Changed
			if to.TTL < 0 || to.TTL == 0 && given("ttl") {
				return cli.Usage("--ttl %s: write a duration such as 24h; to end a token now, delete it", to.TTL.Std())
			}
			if !given("policy") && !given("role") && !given("description") && !given("ttl") {
				return cli.Usage("change what? use --policy, --role, --description or --ttl")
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
			if err != nil {
				return err
			}
			return a.ShowText(terminal.Line(tokenText(is))+"\n", tokenTable(a, is), is)
		},
	}
	f := c.Flags()
	f.StringSliceVar(&to.Policies, "policy", nil, "policy that it has from now on; may be repeated")
	f.StringSliceVar(&to.Roles, "role", nil, "role that it has from now on; may be repeated")
	cli.DurationVar(c, &to.TTL, "ttl", "how long it is good from now on (default: as long as before)")
	f.StringVar(&to.Description, "description", "", "what people call it")
	f.BoolVar(&force, "force", false, "even if nothing else may do everything after that")
	return c
}

func tokenRotateCommand(a *cli.App) *cobra.Command {
	var req client.RotateRequest
	var secretFile string
	c := &cobra.Command{
		Use: "rotate ACCESSOR", Short: "give a token another secret and print that alone", Args: cli.Exactly(1, "the accessor of a token"),
		Long: `rotate gives a token another secret, and prints it alone on standard output, this
once. The old secret ends at once, or after --grace.`,
		Example: "  meshctl token rotate 1f0c6a41d5b92e83 --grace 1h > ci.token",
		RunE: func(cmd *cobra.Command, args []string) error {
			return newToken(a, secretFile, &req.Secret, func(api *client.Client) (client.NewToken, error) { return api.RotateToken(cmd.Context(), args[0], req) })
		},
	}
	cli.DurationVar(c, &req.Grace, "grace", "how long the old secret goes on, at most 168h")
	secretFlag(c, &secretFile)
	return c
}

// newToken prints what a call made. The secret of secretFile, if there is one, goes into
// the call's request.
func newToken(a *cli.App, secretFile string, secret *string, call func(*client.Client) (client.NewToken, error)) error {
	api, err := a.QueryClient()
	if err != nil {
		return err
	}
	if *secret, err = ownSecret(a, secretFile); err != nil {
		return err
	}
	made, err := call(api)
	if err != nil {
		return err
	}
	a.Note("%s", tokenText(made.Token))
	if secretFile != "" && a.Human() {
		return nil // it is known already
	}
	return showSecret(a, made.Secret, made)
}

// ownSecret reads a secret that the operator chose.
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
		return "", cli.Usage("--secret-file %s: it is empty", path)
	}
	return secret, nil
}

// showSecret prints a secret alone on standard output, or the value that it is in.
func showSecret(a *cli.App, secret string, value any) error {
	if a.Format == "json" || a.Format == "yaml" {
		return a.Show(cli.Table{}, value)
	}
	_, err := fmt.Fprintln(a.Out, secret)
	return err
}

// tokenText says in a line what a token is.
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
		has = append(has, "its old secret until "+t.OldSecretUntil.Local().Format(cli.Clock))
	}
	if len(has) == 0 {
		return text
	}
	return text + ": " + strings.Join(has, ", ")
}

func tokenDeleteCommand(a *cli.App) *cobra.Command {
	var options client.DeleteTokenOptions
	c := &cobra.Command{
		Use: "delete ACCESSOR", Short: "revoke a token immediately", Args: cli.Existing("the accessor of a token"),
		Long: `delete revokes a token immediately, closes its watches, and revokes the unused join
and peering tokens that it created. Its secret can't be used again.

API tokens that it created stay valid. If the secret has leaked, add --cascade, which
also works after the token was deleted. Deleting the last token with all permissions
needs --force: the admin socket of a server is then the only way in.`,
		RunE: a.Query(func(ctx context.Context, api *client.Client, args []string) error {
			gone, err := api.DeleteTokenWith(ctx, args[0], options)
			if err != nil {
				return err
			}
			a.Warn(gone.Warnings)
			return a.ShowText(deletionText(gone), tokenTable(a, gone.Token), gone)
		}),
	}
	c.Flags().BoolVar(&options.Force, "force", false, "even if it is the last one that may do everything")
	c.Flags().BoolVar(&options.Cascade, "cascade", false, "also delete the tokens that it created, directly or through others")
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

func joinCommand(a *cli.App) *cobra.Command {
	var req client.JoinTokenRequest
	c := &cobra.Command{
		Use: "join --node NAME", Short: "make a one-time token that admits one node", Args: cli.Exactly(0, "no arguments; use --node"),
		Long: `join makes a one-time token that admits one node, and prints it alone.

--services says what the node may register, receive traffic for and get
certificates of: nothing by default.`,
		Example: "  meshctl token join --node vm-a --services web,batch/cron --ttl 10m > join.token",
		RunE: func(cmd *cobra.Command, _ []string) error {
			if req.Node == "" {
				return cli.Usage("which node? use --node NAME")
			}
			for i, s := range req.Services {
				req.Services[i] = a.Qualify(s)
			}
			api, err := a.Client()
			if err != nil {
				return err
			}
			token, err := api.JoinToken(cmd.Context(), req)
			if err != nil {
				return err
			}
			a.Note("admits node %s once, until %s", req.Node, token.Expires.Local().Format(cli.Clock))
			a.Warn(token.Warnings)
			return showSecret(a, token.Token, token)
		},
	}
	f := c.Flags()
	f.StringVar(&req.Node, "node", "", "name of the node")
	f.StringSliceVar(&req.Services, "services", nil, `services that the node may run: "web", "ns/web", "ns/*" or "*"`)
	cli.DurationVar(c, &req.TTL, "ttl", "how long the token may be used (default 10m)")
	f.BoolVar(&req.Replace, "replace", false, "admit a rebuilt host under a name that is in use")
	c.AddCommand(joinListCommand(a), joinRevokeCommand(a))
	return c
}
