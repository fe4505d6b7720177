// Package adopt implements meshctl adopt, which moves running services into the mesh one stage at a time.
package adopt

import (
	"context"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/server/client"
)

const commandHelp = `Move a running service into the mesh, one stage at a time:

  seen       Calls stay direct, and are reported.
  routed     Captured callers use the mesh if an intention matches them.
  enforced   All captured callers use the mesh, which denies them by default.
  closed     Direct connections are refused.

Each step starts with a preview, based on what the hosts have observed since
"meshd join --discover". You approve every name, address and intention, and an
existing deny is never overridden. If a live caller would break, or a relevant host
has incomplete observations, the step is refused with exit code 3.

The hosts then test each path, without connecting to the application: from the caller's
host to the instance's mesh port, and from the proxy to the application's port. A blocked
path that callers use also refuses the step. A question mark means no evidence either way.

After a step takes effect, the command watches the traffic. If approved callers that
worked before now fail, it rolls back that step and exits with code 3. It cannot see
errors inside a TCP protocol, such as a rejected database login. Ctrl-C stops the
command and keeps the current stage.

A step back names the denied callers that regain access. Use --dry-run to see them first.

Calls to a floating address fail while no host has it. The step to routed proposes the
addresses that could float. Without --to, --floating and --not-floating change only
that record, and keep the stage.

Repeat a command with --to to pick up new instances and callers. Without arguments,
adopt shows each service's stage and how much of the traffic is protected.`

// options are the command's arguments and flags.
type options struct {
	service  catalog.Name // zero with --all
	to       catalog.Stage
	keepOpen []string
	watch    time.Duration
	timeout  time.Duration

	floating, notFloating ipList

	all, back, force, yes, preserveDialed bool
}

// Command returns the adopt command.
func Command(app *cli.App) *cobra.Command {
	var o options

	command := &cobra.Command{
		Use:   "adopt [SERVICE]",
		Short: "Move running services into the mesh, one stage at a time",
		Long:  commandHelp,
		Example: `  meshctl adopt
  meshctl adopt --all --to seen
  meshctl adopt db --dry-run
  meshctl adopt --all --to closed --keep-open nginx:80
  meshctl adopt db --back`,
		ValidArgsFunction: cli.Complete(1, app.NamesOf(client.KindService)),
		RunE: func(command *cobra.Command, args []string) error {
			if err := o.parse(app, command, args); err != nil {
				return err
			}

			return execute(command.Context(), app, o)
		},
	}

	flags := command.Flags()
	flags.BoolVar(&o.all, "all", false, "adopt every discovered service, one at a time, and stop at the first failure")
	flags.StringVar((*string)(&o.to), "to", "", "continue to this `STAGE`: seen, routed, enforced or closed (default: one step)")
	cli.Keyword(flags, "to")
	flags.BoolVar(&o.back, "back", false, "return to the previous stage; from seen, remove the adoption")
	flags.StringSliceVar(&o.keepOpen, "keep-open", nil, "keep `SERVICE[:PORT]` open to clients outside the mesh (repeatable)")
	flags.DurationVar(&o.watch, "watch", 30*time.Second, "how long to watch each step; 0s disables automatic rollback")
	flags.DurationVar(&o.timeout, "timeout", 10*time.Minute, "maximum time to wait for direct connections to end before closing a port")
	flags.BoolVar(&o.force, "force", false, "continue even if callers would break, a path is blocked or observations are incomplete")
	flags.BoolVarP(&o.yes, "yes", "y", false, "approve the previewed changes without a prompt")
	flags.BoolVar(&o.preserveDialed, "preserve-dialed-address", false, "show a service that is already routed the addresses that its callers dial")
	flags.Var(&o.floating, "floating", "record that the adopted address `IP` moves between hosts (repeatable)")
	flags.Var(&o.notFloating, "not-floating", "clear or decline the record that `IP` floats (repeatable)")
	cli.Exclusive(command, "back", "keep-open")
	cli.Exclusive(command, "back", "preserve-dialed-address")

	return app.Writes(command)
}

func (o *options) parse(app *cli.App, command *cobra.Command, args []string) error {
	if err := o.checkFloating(args); err != nil {
		return err
	}

	switch {
	case o.to != "" && !slices.Contains(catalog.Stages(), o.to):
		return cli.Usage("unknown stage %q: must be seen, routed, enforced or closed", o.to)
	case o.watch < 0 || o.timeout < 0:
		return cli.Usage("--watch and --timeout must not be negative")
	case o.preserveDialed && o.to == "":
		return cli.Usage("--preserve-dialed-address requires --to: name the current stage to stay there")
	case o.all:
		return cli.Exactly(0, "no service with --all")(command, args)
	case len(args) == 0 && o.to == "" && !o.back && len(o.keepOpen) == 0 && !o.yes && !o.force:
		return nil
	}

	err := cli.Exactly(1, "one service or --all")(command, args)
	if err != nil {
		return err
	}

	o.service, err = app.Name(args[0])

	return err
}

func execute(ctx context.Context, app *cli.App, o options) error {
	api, err := app.QueryClient()
	if err != nil {
		return err
	}

	current, err := loadMesh(ctx, api)
	if err != nil {
		return err
	}

	r := &runner{options: o, app: app, api: api, mesh: current, out: newPrinter(app)}
	if !o.all && o.service.IsZero() {
		return r.showStatus()
	}

	return r.finish(ctx, r.run(ctx))
}
