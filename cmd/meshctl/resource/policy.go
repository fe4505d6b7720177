package resource

import (
	"github.com/spf13/cobra"

	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/server/client"
)

// PolicyCommand returns the command policy.
func PolicyCommand(a *cli.App) *cobra.Command {
	return kindCommand(a, client.KindPolicy, "what tokens may do", `Policies are resources: write them in manifests, and apply them.

    policy "deployer" {
      rules = [
        { kinds = ["service", "intention"], namespace = "shop", name = "api-*", verbs = ["read", "write"] },
      ]
    }

The policies admin and read-only are built in.`)
}

// RoleCommand returns the command role.
func RoleCommand(a *cli.App) *cobra.Command {
	return kindCommand(a, client.KindRole, "lists of policies", `Roles are resources: write them in manifests, and apply them.

    role "shop-team" {
      policies = ["deployer", "read-only"]
    }`)
}

// kindCommand is for kinds that have commands of their own: list, get and delete
// are get and delete of the kind.
func kindCommand(a *cli.App, kind client.Kind, short, long string) *cobra.Command {
	return cli.Group(&cobra.Command{Use: string(kind), Short: short, Long: long},
		&cobra.Command{
			Use: "list", Short: "list " + kind.Collection(), Args: cli.NoArgs,
			RunE: func(cmd *cobra.Command, _ []string) error { return getFlags{}.get(cmd.Context(), a, kind, nil) },
		},
		&cobra.Command{
			Use: "get NAME", Short: "show one " + string(kind) + " (-o yaml: as apply reads it)", Args: cli.Existing("the name of a " + string(kind)),
			RunE: func(cmd *cobra.Command, args []string) error { return getFlags{}.get(cmd.Context(), a, kind, args) },
		},
		&cobra.Command{
			Use: "delete NAME", Short: "delete one that nothing has any more", Args: cli.Existing("the name of a " + string(kind)),
			RunE: func(cmd *cobra.Command, args []string) error {
				return remove(cmd.Context(), a, client.Ref{Kind: kind, Parts: args}, nil, waiter{})
			},
		},
	)
}
