package token

import (
	"context"
	"strings"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/internal/terminal"
	"github.com/meshd/meshd/server/client"
)

func loginCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "login RULE",
		Short: "Exchange a CI job's identity token for an API token",
		Args:  cli.Exactly(1, "the name of a join rule"),
		Long: `Log in through a join rule with the JWT on standard input, and print the secret of a
one-hour API token.`,
		Example: `  echo "$ID_TOKEN" | meshctl token login shop-deploy > mesh.token`,
		RunE: func(cmd *cobra.Command, args []string) error {
			return logInPipeline(cmd.Context(), a, args[0])
		},
	}
}

func logInPipeline(ctx context.Context, a *cli.App, rule string) error {
	if err := a.CheckFormat(); err != nil {
		return err
	}

	config, err := a.AnonymousConfig()
	if err != nil {
		return err
	}

	jwt, err := a.ReadPipedSecret(ctx)
	if err != nil {
		return err
	}

	if strings.Count(jwt, ".") != 2 {
		return cli.Usage("no JWT on standard input: pipe the job's identity token to this command; " +
			"GitHub Actions requires the permission id-token: write, and GitLab requires id_tokens")
	}

	if err := a.ProtectOutput(); err != nil {
		return err
	}

	made, err := client.LogInWorkload(ctx, config, client.WorkloadLogin{Rule: rule, JWT: jwt})
	if a.DryRun {
		return a.FinishDryRun(err, cli.Change{
			Kind: "token", Name: made.Token.Description, Change: client.ChangeCreated,
			Detail: grantsText(client.TokenRequest{Policies: made.Token.Policies}),
		})
	}

	if err != nil {
		return err
	}

	a.Note("%s", terminal.Line(tokenText(made.Token)))

	return showSecret(a, made.Secret, made)
}
