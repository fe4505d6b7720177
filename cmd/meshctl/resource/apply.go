package resource

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/server/client"
)

// ApplyCommand returns the command apply.
func ApplyCommand(a *cli.App) *cobra.Command {
	var paths []string
	var req client.ApplyRequest
	var w waiter
	c := &cobra.Command{
		Use: "apply -f PATH", Short: "write the resources of manifests, all or none", Args: cli.Exactly(0, "no arguments but -f"),
		Example: "  meshctl apply -f mesh.hcl\n  meshctl apply -f intentions/ --dry-run\n  meshctl apply -f shop/ --set shop --prune",
		RunE: func(cmd *cobra.Command, _ []string) error {
			resources, err := load(a, paths)
			if err != nil {
				return err
			}
			api, err := a.Client()
			if err != nil {
				return err
			}
			req.Resources = specs(resources)
			services, err := affectedServices(cmd.Context(), api, resources, req, w.on)
			if err != nil {
				return err
			}
			return w.change(cmd.Context(), a, api, services, func() (client.Result, error) { return applyFiles(cmd.Context(), api, req, resources) })
		},
	}
	fileFlag(c, &paths)
	c.Flags().BoolVar(&req.DryRun, "dry-run", false, "show what would change, write nothing")
	setFlags(c, &req)
	w.flags(c)
	return c
}

// setFlags name the set that resources belong to.
func setFlags(c *cobra.Command, req *client.ApplyRequest) {
	c.Flags().StringVar(&req.Set, "set", "", "record that the resources belong to the set; a set has any size")
	c.Flags().BoolVar(&req.Prune, "prune", false, "delete what belongs to the set and is no longer in the files")
}

// specs are the resources as the servers take them.
func specs(resources []manifest.Resource) []client.Resource {
	out := make([]client.Resource, len(resources))
	for i, r := range resources {
		out[i] = client.Resource{Kind: client.Kind(r.Kind), Spec: r.JSON}
	}
	return out
}

// affectedServices returns the services whose proxies --wait waits for: those of the resources,
// and those of the resources that leave a set.
func affectedServices(ctx context.Context, api *client.Client, resources []manifest.Resource, req client.ApplyRequest, wait bool) ([]catalog.Name, error) {
	var names []catalog.Name
	for _, r := range resources {
		names = addNames(names, servicesOf(r.Value))
	}
	if !wait || !req.Prune || req.DryRun {
		return names, nil
	}
	req.DryRun = true
	would, err := applyFiles(ctx, api, req, resources)
	if err != nil {
		return nil, err
	}
	return addNames(names, changedServices(would.Changes)), nil
}
