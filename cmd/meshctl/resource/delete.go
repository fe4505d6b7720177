package resource

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/server/client"
)

// DeleteCommand returns the delete command.
func DeleteCommand(a *cli.App) *cobra.Command {
	var paths []string
	var req client.DeleteRequest
	c := &cobra.Command{
		Use: "delete KIND NAME...", Short: "Delete resources by name or from files",
		Long: `Delete resources by kind and name, or delete the resources defined in the files
specified with -f. The change is atomic: either all resources are deleted, or none
are. An intention is identified by its source and destination. Names in files are
read as "meshctl apply" reads them.

Deleting a set keeps its resources unless you add --prune.`,
		Example: `  meshctl delete intention web api
  meshctl delete route api billing/db
  meshctl delete -f old/ --dry-run
  meshctl delete set shop --prune`,
		RunE: func(cmd *cobra.Command, args []string) error {
			var err error
			if req.Resources, err = toDelete(a, args, paths); err != nil {
				return err
			}
			return deleteResources(cmd.Context(), a, req)
		},
	}
	fileFlag(c, &paths)
	c.Flags().BoolVar(&req.Prune, "prune", false, "when deleting a set, also delete its resources")
	connectedFlags(c, &req.PruneConnected)
	return a.Writes(c)
}

// deleteResources deletes one or more resources atomically, and prints the result.
func deleteResources(ctx context.Context, a *cli.App, req client.DeleteRequest) error {
	one := req.Resources[0]
	if req.Prune && one.Kind != client.KindSet {
		return cli.Usage("--prune applies only to sets")
	}
	if req.PruneConnected && !req.Prune {
		return cli.Usage("--prune-connected applies only to a prune")
	}
	api, err := a.Client()
	if err != nil {
		return err
	}
	req.DryRun = a.DryRun
	var result client.Result
	switch {
	case len(req.Resources) > 1 || req.DryRun || req.Prune:
		result, err = sendDelete(ctx, a, api, req)
	case one.Kind == client.KindSet:
		result, err = api.DeleteSet(ctx, one.Parts[0], false)
	default:
		result, err = api.Delete(ctx, one, client.AnyRevision)
	}
	if err != nil {
		return err
	}
	return showResult(a, result)
}

// toDelete returns the resources that the arguments or files specify. There is always at least one.
func toDelete(a *cli.App, args, paths []string) ([]client.Ref, error) {
	if len(paths) > 0 {
		if len(args) > 0 {
			return nil, cli.Usage("cannot combine -f with the argument %q: specify either files or names", args[0])
		}
		return refsOf(a, paths)
	}
	if len(args) < 2 {
		return nil, cli.Usage("delete requires a kind and at least one name, or -f; see meshctl delete --help")
	}
	kind, err := ParseKind(args[0])
	if err != nil {
		return nil, err
	}
	if err := checkNamespaced(a, kind); err != nil {
		return nil, err
	}
	names, each := args[1:], 1
	if kind == client.KindIntention {
		each = 2
	}
	var refs []client.Ref
	for len(names) > 0 {
		ref, prefix, err := parseRef(a, kind, names[:min(each, len(names))])
		if err != nil {
			return nil, err
		}
		if prefix {
			return nil, cli.Usage("cannot delete an instance, because its agent registers it: remove its service file from services.d on that host")
		}
		refs, names = append(refs, ref), names[each:]
	}
	return refs, nil
}

// refsOf returns references to the resources in the files.
func refsOf(a *cli.App, paths []string) ([]client.Ref, error) {
	resources, err := load(a, paths, false)
	if err != nil {
		return nil, err
	}
	refs := make([]client.Ref, len(resources))
	for i, r := range resources {
		refs[i] = refOfManifest(r)
	}
	return refs, nil
}

// remove deletes one resource on behalf of a kind-specific command.
func remove(ctx context.Context, a *cli.App, ref client.Ref, services []catalog.Name, w waiter) error {
	api, err := a.Client()
	if err != nil {
		return err
	}
	return w.change(ctx, a, api, services, func() (client.Result, error) { return deleteOne(ctx, a, api, ref, client.AnyRevision) })
}
