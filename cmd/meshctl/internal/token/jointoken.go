package token

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/internal/terminal"
	"github.com/meshd/meshd/server/client"
)

func joinCommand(a *cli.App) *cobra.Command {
	var req client.JoinTokenRequest
	c := &cobra.Command{
		Use: "join {--node NAME | --name-prefix PREFIX}", Short: "Create a join token for a node or a group of nodes", Args: cli.Exactly(0, "no arguments; use --node"),
		Long: `Create a token that lets hosts join the mesh. The token is the only thing on
standard output.

With --node, the token admits one host, as the named node. With --name-prefix, it is
reusable and admits any host whose name starts with the prefix. A reusable token
requires --max-uses, --ttl and --services.

--services lists the services that the node may register, receive traffic for and
obtain certificates for. The default is none. If the node already exists, it keeps
its current list, and the command fails if that allows more than --services.

--forget-after makes the nodes ephemeral: a node is removed when its host shuts down,
or has been unreachable for that long. A host that is still running rejoins by itself.`,
		Example: `  meshctl token join --node vm-a --services web,batch/cron --ttl 10m > join.token
  meshctl token join --name-prefix web- --services web --max-uses 500 --ttl 30d --forget-after 30m --takeover > web.token`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			for i, s := range req.Services {
				req.Services[i] = a.Qualify(s)
			}
			if err := checkJoinFlags(req); err != nil {
				return err
			}
			api, err := a.Client()
			if err != nil {
				return err
			}
			if err := a.ProtectOutput(); err != nil {
				return err
			}
			token, err := api.JoinToken(cmd.Context(), req)
			if a.DryRun {
				a.Warn(token.Warnings)
				return a.FinishDryRun(err, joinTokenChange(req))
			}
			if err != nil {
				return err
			}
			if until := token.Expires.Local(); req.Reusable() {
				a.Note("reusable join token %s for up to %d nodes named %s, valid until %s", token.Accessor, req.MaxUses, req.Names(), until.Format("2006-01-02 15:04 MST"))
			} else {
				a.Note("one-time join token for node %s, valid until %s", req.Node, until.Format(cli.Clock))
			}
			a.Warn(token.Warnings)
			return showSecret(a, token.Token, token)
		},
	}
	f := c.Flags()
	f.StringVar(&req.Node, "node", "", "name of the node")
	f.StringSliceVar(&req.Services, "services", nil, `services that the node may run: "web", "ns/web", "ns/*" or "*"`)
	cli.DurationVar(c, &req.TTL, "ttl", "lifetime of the token, up to 24h (default 10m), or up to 90d for a reusable token")
	f.BoolVar(&req.Replace, "replace", false, "let a rebuilt host take over the name of an existing node")
	f.StringVar(&req.NamePrefix, "name-prefix", "", "create a reusable token for nodes whose names start with this prefix")
	f.IntVar(&req.MaxUses, "max-uses", 0, "how many hosts can join with a reusable token")
	f.BoolVar(&req.Takeover, "takeover", false, "let a recreated host take over a stale node that this reusable token created")
	cli.DurationVar(c, &req.ForgetAfter, "forget-after", "forget a node after it has been stale for this long (default never)")
	c.AddCommand(cli.Reads(joinListCommand(a)), a.Writes(joinRevokeCommand(a)))
	return c
}

// checkJoinFlags reports missing or conflicting flags by the names that the user types.
func checkJoinFlags(req client.JoinTokenRequest) error {
	switch {
	case req.Node == "" && !req.Reusable():
		return cli.Usage("specify the node with --node NAME, or create a reusable token with --name-prefix PREFIX")
	case !req.Reusable() && !req.Takeover:
		return nil
	}
	var problems []string
	flags := strings.NewReplacer("name_prefix", "--name-prefix", "max_uses", "--max-uses", "use takeover", "use --takeover", "use replace", "use --replace", "remove node", "remove --node")
	for _, f := range catalog.FieldErrors(req.Validate()) {
		problems = append(problems, "--"+strings.ReplaceAll(f.Field, "_", "-")+": "+flags.Replace(f.Problem))
	}
	if len(problems) > 0 {
		return cli.Usage("%s", strings.Join(problems, "\n"))
	}
	return nil
}

// joinTokenNames returns the node of a one-time token, or the pattern for the nodes of a reusable one.
func joinTokenNames(t client.JoinTokenInfo) string {
	return client.JoinTokenRequest{Node: t.Node, NamePrefix: t.NamePrefix}.Names()
}

// joinTokenTable lists join tokens. The columns for reusable tokens and ephemeral nodes appear by default only if a token needs them.
func joinTokenTable(a *cli.App, tokens []client.JoinTokenInfo) cli.Table {
	t := cli.Table{
		Columns: []string{"ACCESSOR", "NODE", "STATE", "SERVICES", "REPLACE", "EXPIRES", "CREATED", "BY", "USES", "FORGET-AFTER", "ADMITTED", "FORGOTTEN"},
		Wide:    8,
	}
	for _, one := range tokens {
		var replace, expires, uses, forgetAfter string
		if one.Replace {
			replace = "yes"
		} else if one.Takeover {
			replace = "takeover"
		}
		if one.State == client.JoinTokenUnused || one.State == client.JoinTokenActive {
			expires = a.Expiry(&one.Expires, false)
		}
		if one.MaxUses > 0 {
			uses = fmt.Sprintf("%d/%d", one.Uses, one.MaxUses)
		}
		if one.ForgetAfter > 0 {
			forgetAfter = one.ForgetAfter.String()
		}
		if uses+forgetAfter != "" {
			t.Wide = 11
		}
		state := string(one.State)
		if one.RootState != "" {
			state = "root-" + string(one.RootState)
		}
		t.Add("join-token/"+one.Accessor, one.Accessor, joinTokenNames(one), state, strings.Join(one.Services, ","), replace, expires, a.Ago(one.Created), one.CreatedBy,
			uses, forgetAfter, strings.Join(one.Nodes, ","), strings.Join(one.Forgotten, ","))
	}
	return t
}

// rootWarnings explains which join tokens need to be replaced because of a root rotation.
func rootWarnings(tokens []client.JoinTokenInfo) (warnings []string) {
	for _, t := range tokens {
		if t.RootState == "" {
			continue
		}
		problem := "will stop working at the current or next root rotation"
		if t.RootState == client.JoinTokenRootRetired {
			problem = "no longer works after a root rotation"
		}
		warnings = append(warnings, fmt.Sprintf("join token %s %s: replace it, then run %s", t.Accessor, problem, shell.Command("meshctl token join revoke %s", t.Accessor)))
	}
	return warnings
}

// creatorWarnings names the join tokens that have outlived their creators' permissions.
func creatorWarnings(tokens []client.JoinTokenInfo) (warnings []string) {
	for _, t := range tokens {
		if t.CreatorState == "" {
			continue
		}

		problem := "no longer has the permissions to create it"
		if t.CreatorState == client.JoinTokenCreatorInactive {
			problem = "no longer has a valid token or login"
		}
		warnings = append(warnings, fmt.Sprintf("join token %s still admits hosts, but its creator, %s, %s", t.Accessor, t.CreatedBy, problem))
	}
	return warnings
}

func joinListCommand(a *cli.App) *cobra.Command {
	var node string
	c := &cobra.Command{
		Use: "list", Short: "List join tokens, without their secrets", Args: cli.NoArgs,
		Example: "  meshctl token join list\n  meshctl token join list --node vm-a",
		RunE: a.Query(func(ctx context.Context, api *client.Client, _ []string) error {
			all, err := api.JoinTokens(ctx, node)
			if err != nil {
				return err
			}
			a.Warn(rootWarnings(all.Tokens))
			a.Warn(creatorWarnings(all.Tokens))
			return a.Show(joinTokenTable(a, all.Tokens), all.Tokens)
		}),
	}
	c.Flags().StringVar(&node, "node", "", "list only the tokens for this node, and the reusable token that admitted it")
	return c
}

func joinRevokeCommand(a *cli.App) *cobra.Command {
	var nodes []string
	c := &cobra.Command{
		Use: "revoke [ACCESSOR...]", Short: "Revoke unused or reusable join tokens",
		Long: `Revoke unused join tokens by accessor, or all of a node's unused tokens with
--node. If a host has already used the token, run "meshctl ca revoke node" instead.

A reusable token can be revoked at any time, by accessor. The nodes that it admitted
stay in the mesh.`,
		Example: "  meshctl token join revoke 7d1e0c5a9b3f2e64\n  meshctl token join revoke --node vm-a",
		Args: func(_ *cobra.Command, args []string) error {
			nodes = slices.DeleteFunc(nodes, func(node string) bool { return node == "" })
			if (len(args) == 0) == (len(nodes) == 0) {
				return cli.Usage("specify either join token accessors or --node NAME; see meshctl token join list")
			}
			return nil
		},
		RunE: a.Query(func(ctx context.Context, api *client.Client, accessors []string) error {
			// A node without tokens must not leave the other nodes' tokens valid.
			var failed error
			for _, node := range nodes {
				unused, err := unusedJoinTokens(ctx, a, api, node)
				if failed == nil {
					failed = err
				} else if err != nil {
					a.Warn([]string{err.Error()})
				}
				for _, accessor := range unused {
					if !slices.Contains(accessors, accessor) {
						accessors = append(accessors, accessor)
					}
				}
			}
			return errors.Join(revokeJoinTokens(ctx, a, api, accessors), failed)
		}),
	}
	c.Flags().StringArrayVar(&nodes, "node", nil, "revoke all unused tokens for this node (repeatable)")
	return c
}

// unusedJoinTokens returns the accessors of a node's unused join tokens. It warns about used ones, which may include the leaked token.
func unusedJoinTokens(ctx context.Context, a *cli.App, api *client.Client, node string) (accessors []string, err error) {
	all, err := api.JoinTokens(ctx, node)
	if err != nil {
		return nil, err
	}
	for _, t := range all.Tokens {
		if t.State == client.JoinTokenUnused {
			accessors = append(accessors, t.Accessor)
		} else if t.State == client.JoinTokenActive {
			a.Warn([]string{fmt.Sprintf("node %s joined with a reusable token, which other hosts may need: to revoke it, run %s",
				node, shell.Command("meshctl token join revoke %s", t.Accessor))})
		} else if t.Used != nil {
			a.Warn([]string{fmt.Sprintf("a host used join token %s %s: if that host isn't yours, run %s",
				t.Accessor, a.Ago(*t.Used), shell.Command("meshctl ca revoke node %s", t.Node))})
		}
	}
	if len(accessors) == 0 {
		return nil, &client.Error{Code: client.CodeNotFound, Message: fmt.Sprintf("node %s has no unused join token", node), Next: "see meshctl token join list"}
	}
	return accessors, nil
}

// revokeJoinTokens revokes the tokens. It continues after a failure, so that one used token doesn't leave the others valid.
func revokeJoinTokens(ctx context.Context, a *cli.App, api *client.Client, accessors []string) error {
	var text strings.Builder
	var revoked []client.JoinTokenInfo
	var would []cli.Change
	var failed error
	for _, accessor := range accessors {
		accessor = strings.TrimPrefix(accessor, "join-token/")
		t, err := api.RevokeJoinToken(ctx, accessor)
		switch {
		case err == nil && a.DryRun:
			would = append(would, cli.Change{Kind: "join-token", Name: t.Accessor, Change: "revoked", Detail: "for node " + joinTokenNames(t)})
		case err == nil:
			revoked = append(revoked, t)
			terminal.Fprintf(&text, "join token %s for node %s: revoked\n", t.Accessor, joinTokenNames(t))
			if admitted := slices.Concat(t.Nodes, t.Forgotten); len(admitted) > 0 {
				terminal.Fprintf(&text, "the nodes that it admitted stay in the mesh: %s\nif one of them isn't yours, run meshctl ca revoke node NAME\n", strings.Join(admitted, ", "))
			}
		case failed == nil:
			failed = err
		default:
			a.Warn([]string{err.Error()})
		}
	}
	if len(would) > 0 {
		return cmp.Or(a.ShowDryRun(would...), failed)
	}
	if len(revoked) > 0 {
		if err := a.ShowText(text.String(), joinTokenTable(a, revoked), revoked); err != nil {
			return err
		}
	}
	return failed
}
