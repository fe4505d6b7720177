package resource

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/server/client"
)

// DrainCommand returns the drain command.
func DrainCommand(a *cli.App) *cobra.Command {
	var req client.DrainRequest
	var w waiter
	var sessions sessionFlags
	c := &cobra.Command{
		Use: "drain NODE|SERVICE/ID", Short: "Stop sending new traffic to a node or instance",
		Long: `Drain a node or a single instance for maintenance. Callers send new requests to
other instances, and requests in progress are allowed to finish. If no other
instance is available, calls fail instead of going to a drained one.

A drain stays in effect, even across agent restarts, until you run "meshctl
undrain". With --wait, the command returns once every calling proxy has stopped
sending new traffic, or exits with code 8 after --timeout.

Open sessions, such as a pool's database connections, aren't affected. The command
lists them. Use --wait-sessions to wait until the callers have closed them, or
--close-sessions to have the proxy close them. The proxy spreads that over --timeout,
and closes each session during a pause between exchanges if it can.

To take a host out of the mesh permanently, use "meshctl nodes remove".`,
		Example: `  meshctl drain vm-017 --reason OPS-77 --wait
  meshctl drain api/api-2
  meshctl drain db/db-1 --close-sessions --timeout 2m`,
	}
	c.Flags().StringVar(&req.Reason, "reason", "", "reason for the drain, shown to other operators")
	sessions.define(c)
	return drainOrUndrain(a, c, &w, func(ctx context.Context, api *client.Client, ref client.Ref) error {
		if err := sessions.apply(&req, &w); err != nil {
			return err
		}
		if a.DryRun {
			err := previewDrain(ctx, a, api, ref, req)
			if err == nil && showSessions(ctx, a, api, ref, false) && sessions.close {
				a.Note("these sessions would be closed within %s", w.limit)
			}
			return err
		}
		written, err := changeDrain(ctx, a, api, ref, &w, func() (client.Result, error) { return api.Drain(ctx, ref, req) })
		if err != nil {
			return err
		}
		return sessions.follow(ctx, a, api, ref, &w, written)
	})
}

// UndrainCommand returns the undrain command.
func UndrainCommand(a *cli.App) *cobra.Command {
	c := &cobra.Command{
		Use: "undrain NODE|SERVICE/ID", Short: "Resume traffic to a drained node or instance",
		Long: `Resume sending traffic to a node or instance after maintenance. An instance stays
drained as long as its node is drained.`,
		Example: `  meshctl undrain vm-017 --wait
  meshctl undrain api/api-2`,
	}
	var w waiter
	return drainOrUndrain(a, c, &w, func(ctx context.Context, api *client.Client, ref client.Ref) error {
		if a.DryRun {
			result, err := api.Undrain(ctx, ref)
			return finishDryRun(a, result, err, cli.Change{Kind: string(ref.Kind), Change: client.ChangeUndrained})
		}
		_, err := changeDrain(ctx, a, api, ref, &w, func() (client.Result, error) {
			result, err := api.Undrain(ctx, ref)
			if err == nil {
				result.Warnings = append(result.Warnings, maintenanceWarnings(ctx, api, ref, result)...)
			}
			return result, err
		})
		return err
	})
}

// drainOrUndrain makes c a command that changes whether a node or an instance is drained.
func drainOrUndrain(a *cli.App, c *cobra.Command, w *waiter, run func(context.Context, *client.Client, client.Ref) error) *cobra.Command {
	var node string
	c.Flags().StringVar(&node, "node", "", "node that runs the instance, if several nodes use the same instance ID")
	w.flags(c)
	c.Args = cli.Exactly(1, "a node or SERVICE/ID")
	c.RunE = func(cmd *cobra.Command, args []string) error {
		ctx := cmd.Context()
		api, err := a.Client()
		if err != nil {
			return err
		}
		ref, err := drainedRef(ctx, a, api, args[0], node)
		if err != nil {
			return err
		}
		return run(ctx, api, ref)
	}
	return a.Writes(c)
}

// changeDrain performs a write and prints the result. With --wait, it then waits for the callers. It returns the time of the write.
func changeDrain(
	ctx context.Context, a *cli.App, api *client.Client, ref client.Ref, w *waiter, write func() (client.Result, error),
) (written time.Time, err error) {
	before := baseline{callers: true, time: time.Now()}
	if w.on {
		if before.services, err = servicesAt(ctx, api, ref); err != nil {
			return written, err
		}
	}
	result, err := write()
	if err != nil {
		return written, err
	}
	written = time.Now()
	if err := showResult(a, result); err != nil {
		return written, err
	}
	return written, w.wait(ctx, a, api, result.Position, before)
}

// drainedRef resolves name to a node or an instance. If node is set, the instance must be on that node.
func drainedRef(ctx context.Context, a *cli.App, api *client.Client, name, node string) (client.Ref, error) {
	if !strings.Contains(name, "/") {
		if node != "" {
			return client.Ref{}, cli.Usage("--node applies only to an instance (SERVICE/ID), but %q is a node", name)
		}
		return client.Ref{Kind: client.KindNode, Parts: []string{name}}, nil
	}
	ref, err := findInstance(ctx, a, api, name, node)
	if printed := printedRef(name); err != nil && printed.Kind != "" && node == "" {
		return printed, nil
	}
	return ref, err
}

// printedRef parses the output of get -o name for nodes and instances: node/NODE and instance/SERVICE/NODE/ID. It returns the
// zero Ref for anything else.
func printedRef(name string) client.Ref {
	kind, rest, _ := strings.Cut(name, "/")
	parts := strings.Split(rest, "/")
	switch {
	case kind == string(client.KindNode) && len(parts) == 1:
		return client.Ref{Kind: client.KindNode, Parts: parts}
	case kind == string(client.KindInstance) && len(parts) == 3:
		return client.Ref{Kind: client.KindInstance, Parts: append([]string{catalog.DefaultNamespace}, parts...)}
	case kind == string(client.KindInstance) && len(parts) == 4:
		return client.Ref{Kind: client.KindInstance, Parts: parts}
	default:
		return client.Ref{}
	}
}

// servicesAt returns the service of an instance, or the services of all instances on a node.
func servicesAt(ctx context.Context, api *client.Client, ref client.Ref) ([]catalog.Name, error) {
	if ref.Kind == client.KindInstance {
		return []catalog.Name{serviceOf(ref)}, nil
	}
	list, err := api.List(ctx, client.KindInstance, client.Selection{Node: ref.Parts[0]})
	var names []catalog.Name
	for _, i := range list.Items {
		names = append(names, serviceOf(i.Ref))
	}
	return slices.Compact(names), err
}

// findInstance finds SERVICE/ID or NAMESPACE/SERVICE/ID, on the node if one is
// given.
func findInstance(ctx context.Context, a *cli.App, api *client.Client, name, node string) (client.Ref, error) {
	cut := strings.LastIndexByte(name, '/')
	service, err := a.Name(name[:cut])
	if err != nil {
		return client.Ref{}, err
	}
	id := name[cut+1:]
	list, err := api.List(ctx, client.KindInstance, client.Selection{Namespace: service.Namespace, Prefix: service.Name})
	if err != nil {
		return client.Ref{}, err
	}
	var found []client.Ref
	var on, ids []string
	for _, i := range list.Items {
		p := i.Ref.Parts
		if p[1] != service.Name {
			continue
		}
		ids = append(ids, service.Short()+"/"+p[3])
		if p[3] == id && (node == "" || node == p[2]) {
			found, on = append(found, i.Ref), append(on, p[2])
		}
	}
	switch {
	case len(found) == 1:
		return found[0], nil
	case len(found) > 1:
		return client.Ref{}, cli.Usage("%s runs on several nodes (%s): select one with --node", name, strings.Join(on, ", "))
	}
	text := fmt.Sprintf("instance %s does not exist", name)
	if node != "" {
		text += " on node " + node
	} else if near := catalog.Closest(service.Short()+"/"+id, slices.Compact(ids)); near != "" {
		text += "; did you mean " + near + "?"
	}
	return client.Ref{}, cli.Fail(cli.ExitNotFound, "%s", text)
}
