package resource

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/server/client"
)

func alignCommand(a *cli.App) *cobra.Command {
	var w waiter

	c := &cobra.Command{
		Hidden: true, // few meshes need it, and the help of intention points to it
		Use:    "align PEER:SRC DST", Short: "Give another datacenter's callers the same access as local ones",
		Long: `Create, replace or delete the intentions for a peer mesh's callers, so that they
get the same decisions as the local callers with the same names. The peer must be
declared with datacenter = true. Local intentions are not changed.

A wildcard aligns every caller or exported destination that it covers, in one
atomic change. "meshctl check" lists the current differences.`,
		Example: `  meshctl intention align dc2:batch api
  meshctl intention align 'dc2:*' '*' --dry-run`,
		Args: cli.Exactly(2, "a source in a peer mesh and a destination"),
		RunE: a.Query(func(ctx context.Context, api *client.Client, args []string) error {
			if _, err := intentionKey(a, args[0], args[1]); err != nil {
				return err
			}

			req := client.AlignRequest{Source: a.Qualify(args[0]), Destination: a.Qualify(args[1]), DryRun: true}

			planned, err := api.Align(client.WithoutEffect(ctx), req) // the dry run determines which proxies to wait for
			if err != nil {
				return err
			}
			if len(planned.Changes) == 0 {
				a.Note("%s → %s is already aligned, or its destination is not exported to that peer", req.Source, req.Destination)
			}

			req.DryRun = a.DryRun

			return w.change(ctx, a, api, changedServices(planned.Changes), func() (client.Result, error) { return api.Align(ctx, req) })
		}),
	}
	w.flags(c)

	return a.Writes(c)
}
