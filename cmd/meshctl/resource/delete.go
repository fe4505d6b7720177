package resource

import (
	"context"
	"slices"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/server/client"
)

// DeleteCommand returns the command delete.
func DeleteCommand(a *cli.App) *cobra.Command {
	var paths []string
	var req client.DeleteRequest
	c := &cobra.Command{
		Use: "delete KIND NAME...", Short: "delete resources, all or none",
		Long: `delete deletes resources by kind and name, or those that the files of -f name: all
or none. An intention is named by its source and its destination.`,
		Example: "  meshctl delete node vm-017 vm-018\n  meshctl delete intention web api\n  meshctl delete -f old/ --dry-run\n  meshctl delete set shop --prune",
		RunE: func(cmd *cobra.Command, args []string) error {
			var err error
			if req.Resources, err = toDelete(a, args, paths); err != nil {
				return err
			}
			one := req.Resources[0]
			if req.Prune && one.Kind != client.KindSet {
				return cli.Usage("--prune is for sets")
			}
			api, err := a.Client()
			if err != nil {
				return err
			}
			var result client.Result
			switch { // a single one is deleted as servers of any version do it
			case len(req.Resources) > 1 || req.DryRun:
				result, err = api.DeleteAll(cmd.Context(), req)
			case one.Kind == client.KindSet:
				result, err = api.DeleteSet(cmd.Context(), one.Parts[0], req.Prune)
			default:
				result, err = api.Delete(cmd.Context(), one, client.AnyRevision)
			}
			if err != nil {
				return err
			}
			return showResult(a, result)
		},
	}
	fileFlag(c, &paths)
	c.Flags().BoolVar(&req.DryRun, "dry-run", false, "show what would be deleted, delete nothing")
	c.Flags().BoolVar(&req.Prune, "prune", false, "of a set: delete all that belongs to it, too")
	return c
}

// toDelete returns what arguments or files name, at least one resource.
func toDelete(a *cli.App, args, paths []string) ([]client.Ref, error) {
	if len(paths) > 0 {
		if len(args) > 0 {
			return nil, cli.Usage("-f names what to delete, and so does %q: give one of them", args[0])
		}
		return refsOf(a, paths)
	}
	if len(args) < 2 {
		return nil, cli.Usage("delete takes a kind and names, or -f; see meshctl delete --help")
	}
	kind, err := ParseKind(args[0])
	if err != nil {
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
			return nil, cli.Usage("instances are registered by agents: remove the definition from services.d of their node")
		}
		refs, names = append(refs, ref), names[each:]
	}
	return refs, nil
}

// refsOf returns what the resources of files are called.
func refsOf(a *cli.App, paths []string) ([]client.Ref, error) {
	resources, err := load(a, paths)
	if err != nil {
		return nil, err
	}
	refs, forms := make([]client.Ref, len(resources)), client.Forms()
	for i, r := range resources {
		refs[i] = forms[slices.IndexFunc(forms, func(f client.Form) bool { return string(f.Kind) == r.Kind })].Ref(r.Value)
	}
	return refs, nil
}

// remove deletes one resource of a kind that has commands of its own.
func remove(ctx context.Context, a *cli.App, ref client.Ref, services []catalog.Name, w waiter) error {
	api, err := a.Client()
	if err != nil {
		return err
	}
	return w.change(ctx, a, api, services, func() (client.Result, error) { return api.Delete(ctx, ref, client.AnyRevision) })
}
