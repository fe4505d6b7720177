package resource

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"slices"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/export"
)

// ExportCommand returns the export command.
func ExportCommand(a *cli.App) *cobra.Command {
	var kinds []string
	var provider bool
	terraform := &cobra.Command{
		Use: "terraform", Short: "Export resources as Terraform configuration", Args: cli.NoArgs,
		Long: `Print the mesh's resources as Terraform configuration, with an import block for
each one, so that the first Terraform plan shows no changes. Tokens, ephemeral
nodes and services that only their instances created are never exported.

The output starts with a required_providers block, unless a Terraform file in
the current directory already has one, because a module can have only one.

By default, all namespaces are exported. With -n, the output contains only the
resources in that namespace, plus the namespace itself if you have permission to
write it. Nodes, service labels, access policies, and other kinds that have no
namespace are omitted. Kinds that your token cannot read are skipped with a warning.`,
		Example: `  meshctl export terraform > mesh.tf
  meshctl export terraform --kind intention -n shop > shop.tf`,
	}
	terraform.RunE = a.Query(func(ctx context.Context, api *client.Client, _ []string) error {
		file, err := exportTerraform(ctx, a, api, kinds)
		if err != nil {
			return err
		}
		text := file.Bytes()
		if !terraform.Flags().Changed("required-providers") {
			provider = lacksRequiredProviders(a)
		}
		if provider {
			text = file.Module()
		}
		_, err = a.Out.Write(text)
		return err
	})
	terraform.Flags().BoolVar(&provider, "required-providers", false, "include a required_providers block; if not set, it is included unless the current directory has one")
	terraform.Flags().StringArrayVar(&kinds, "kind", nil, "export only this kind, such as intention (repeatable)")
	return cli.Group(&cobra.Command{
		Use: "export", Short: "Export resources for use in other tools",
	}, cli.Reads(terraform))
}

// exportTerraform returns the configuration for the named kinds, or for all kinds if there are none.
func exportTerraform(ctx context.Context, a *cli.App, api *client.Client, kinds []string) (*export.Terraform, error) {
	wanted := map[client.Kind]bool{}
	for _, name := range kinds {
		kind, err := ParseKind(name)
		if err != nil {
			return nil, err
		}
		if a.Namespace != "" && !namespaced(kind) && kind != client.KindNamespace {
			return nil, cli.Usage("--kind %s can't be combined with -n, because %s have no namespace: remove one of the flags", kind, kind.Collection())
		}
		wanted[kind] = true
	}
	file := export.NewTerraform(true)
	var denied []error
	readable := false
	for _, form := range client.Forms() {
		if len(kinds) > 0 && !wanted[form.Kind] {
			continue
		}
		delete(wanted, form.Kind)
		switch err := exportKind(ctx, a, api, form, file); {
		case client.CodeOf(err) == client.CodePermission && a.Namespace != "" && len(kinds) == 0:
			a.Note("warning: skipping %s: you do not have permission to read them", form.Kind.Collection())
			denied = append(denied, err)
		case err != nil:
			return nil, err
		default:
			readable = readable || namespaced(form.Kind)
		}
	}
	if len(denied) > 0 && !readable {
		return nil, denied[0]
	}
	for kind := range wanted {
		return nil, cli.Usage("cannot export --kind %s: %s are managed by the agents and servers", kind, kind.Collection())
	}
	return file, nil
}

// lacksRequiredProviders reports whether the Terraform module in the current directory has no required_providers block.
func lacksRequiredProviders(a *cli.App) bool {
	name, hasMesh := export.FindRequiredProviders(os.DirFS("."))
	if name != "" && !hasMesh {
		a.Note("warning: %s already has a required_providers block, and a module can have only one; add this line to it: %s", name, export.ProviderRequirement)
	}
	return name == ""
}

// isTransient reports whether the servers create and delete a resource by themselves. Terraform would race with them, and would
// recreate it after they have deleted it.
func isTransient(item client.Item) bool {
	var status struct { // the part that client.NodeStatus and client.ServiceStatus share
		Implicit bool `json:"implicit"`
	}
	return json.Unmarshal(item.Status, &status) == nil && status.Implicit
}

// withoutEgress omits the services that egress rules create and delete. Terraform would race with the servers to manage them.
func withoutEgress(ctx context.Context, api *client.Client, services []client.Item) []client.Item {
	rules, _ := api.List(ctx, client.KindEgress, client.Selection{}) // if the rules can't be read, they aren't exported either
	made := map[catalog.Name]bool{}
	for _, item := range rules.Items {
		var rule catalog.Egress
		if json.Unmarshal(item.Spec, &rule) == nil {
			made[rule.Ref()] = true
		}
	}
	return slices.DeleteFunc(services, func(item client.Item) bool { return made[serviceOf(item.Ref)] })
}

func namespaced(kind client.Kind) bool { return len(kind.Parts()) > 1 }

// exportNamespace adds the -n namespace if the caller can write it. Otherwise, Terraform would fail to destroy it.
func exportNamespace(ctx context.Context, api *client.Client, name string, to *export.Terraform) error {
	may, err := api.Can(ctx, client.CanRequest{Verb: catalog.VerbWrite, Kind: string(client.KindNamespace), Name: name})
	if err != nil || !may.Allowed || name == catalog.DefaultNamespace {
		return err
	}
	item, err := api.Get(ctx, client.Ref{Kind: client.KindNamespace, Parts: []string{name}})
	if err != nil {
		return err
	}
	return to.Add(client.Resource{Kind: client.KindNamespace, Spec: item.Spec})
}

// exportKind adds the resources of a kind that users can write. With -n, these are only the namespace's own:
// the team that imports them will also destroy them.
func exportKind(ctx context.Context, a *cli.App, api *client.Client, form client.Form, to *export.Terraform) error {
	switch {
	case a.Namespace == "" || namespaced(form.Kind):
	case form.Kind == client.KindNamespace:
		return exportNamespace(ctx, api, a.Namespace, to)
	default:
		return nil
	}
	sel := client.Selection{Namespace: a.Namespace}
	found, err := api.List(ctx, form.Kind, sel)
	if err != nil {
		return err
	}
	if form.Kind == client.KindService {
		found.Items = withoutEgress(ctx, api, found.Items)
	}
	total := len(found.Items)
	found.Items = slices.DeleteFunc(found.Items, isTransient)
	if skipped := total - len(found.Items); skipped > 0 {
		a.Note("skipping %s that the servers add and remove automatically (%d)", form.Kind.Collection(), skipped)
	}
	for _, item := range found.Items {
		if item.Revision == 0 || form.Kind == client.KindNamespace && item.Name == catalog.DefaultNamespace {
			continue // it always exists
		}
		if err := to.Add(client.Resource{Kind: form.Kind, Spec: item.Spec}); err != nil {
			return fmt.Errorf("%s: %w", item.Name, err)
		}
	}
	return nil
}
