package resource

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/server/client"
)

// ApplyCommand returns the apply command.
func ApplyCommand(a *cli.App) *cobra.Command {
	var paths []string
	var req client.ApplyRequest
	var w waiter
	c := &cobra.Command{
		Use: "apply -f PATH", Short: "Create or update resources from files", Args: cli.Exactly(0, "no arguments (use -f PATH)"),
		Long: `Create or update the resources defined in manifest files. The change is atomic:
either all resources are written, or none are.

PATH is a file, a directory (read recursively), or - for standard input.
An empty file, or a misspelled extension such as .ymal, is an error.

With -n, unqualified names in the files are in that namespace. Without it, they are
in "default", or an error if MESH_NAMESPACE or the context selects another namespace.

By default, apply does not delete resources that you removed from your files. To
track them, name a set with --set. Apply then warns about resources that are no
longer in the files, and --prune deletes them.

Pruning a node locks out its host, so the exit code is 7 if that host is connected,
unless you add --prune-connected. To undo a prune, apply the node to the same set
again within 24 hours.

A resource can belong to only one set. If it already belongs to another, nothing
changes and the exit code is 7. Applying a large set can fail with exit code 6
while other clients write continuously; it is safe to retry.`,
		Example: `  meshctl apply -f mesh.hcl
  meshctl apply -f intentions/ --dry-run
  meshctl apply -f shop/ --set shop --prune --wait`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			resources, err := load(a, paths, req.Prune)
			if err != nil {
				return err
			}
			api, err := a.Client()
			if err != nil {
				return err
			}
			if err := checkPrunedNamespaces(cmd.Context(), api, req, resources); err != nil {
				return err
			}
			req.Resources, req.DryRun = specs(resources), a.DryRun
			services, err := affectedServices(cmd.Context(), a, api, resources, req, w.on)
			if err != nil {
				return err
			}
			return w.change(cmd.Context(), a, api, services, func() (client.Result, error) { return applyFiles(cmd.Context(), a, api, req, resources) })
		},
	}
	fileFlag(c, &paths)
	setFlags(c, &req)
	connectedFlags(c, &req.PruneConnected)
	w.flags(c)
	return a.Writes(c)
}

// setFlags defines the --set and --prune flags.
func setFlags(c *cobra.Command, req *client.ApplyRequest) {
	c.Flags().StringVar(&req.Set, "set", "", "track the resources as members of this named set (no size limit)")
	c.Flags().BoolVar(&req.Prune, "prune", false, "delete members of the set that are no longer in the files")
}

// connectedFlags defines the flags that say whether a prune may lock out connected hosts.
func connectedFlags(c *cobra.Command, pruneConnected *bool) {
	c.Flags().BoolVar(pruneConnected, "prune-connected", false, "let --prune delete nodes whose hosts are connected, which locks those hosts out")
	c.Flags().Bool("refuse-connected", false, "refuse to prune a node whose host is connected, which is the default")
	cli.Exclusive(c, "prune-connected", "refuse-connected")
}

// specs converts manifest resources to their API form.
func specs(resources []manifest.Resource) []client.Resource {
	out := make([]client.Resource, len(resources))
	for i, r := range resources {
		out[i] = client.Resource{Kind: client.Kind(r.Kind), Spec: r.JSON}
	}
	return out
}

// affectedServices returns the services whose proxies --wait waits for: those affected by the resources, including resources
// that --prune would delete.
func affectedServices(
	ctx context.Context, a *cli.App, api *client.Client, resources []manifest.Resource, req client.ApplyRequest, wait bool,
) ([]catalog.Name, error) {
	var names []catalog.Name
	for _, r := range resources {
		names = addNames(names, servicesOf(r.Value))
	}
	if !wait || !req.Prune || req.DryRun {
		return names, nil
	}
	req.DryRun = true
	would, err := applyFiles(client.WithoutEffect(ctx), a, api, req, resources)
	if err != nil {
		return nil, err
	}
	return addNames(names, changedServices(would.Changes)), nil
}
