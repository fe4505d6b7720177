package resource

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/export"
)

// ExportCommand returns the command export.
func ExportCommand(a *cli.App) *cobra.Command {
	var kinds []string
	terraform := &cobra.Command{
		Use: "terraform", Short: "print resources and import blocks for Terraform", Args: cli.NoArgs,
		Long: `terraform prints a configuration with what the mesh has, and an import block for
each resource. The first terraform plan with it then changes nothing. Without -n
it has every namespace. Tokens are left out, for their secrets are not known.`,
		Example: "  meshctl export terraform > mesh.tf\n  meshctl export terraform --kind intention -n shop > shop.tf",
		RunE: a.Query(func(ctx context.Context, api *client.Client, _ []string) error {
			wanted := map[client.Kind]bool{}
			for _, name := range kinds {
				kind, err := ParseKind(name)
				if err != nil {
					return err
				}
				wanted[kind] = true
			}
			file := export.NewTerraform(true)
			for _, form := range client.Forms() {
				if len(kinds) > 0 && !wanted[form.Kind] {
					continue
				}
				if err := exportKind(ctx, a, api, form, file); err != nil {
					return err
				}
				delete(wanted, form.Kind)
			}
			for kind := range wanted {
				return cli.Usage("--kind %s: nobody writes %s; agents and the servers make them", kind, kind.Collection())
			}
			_, err := a.Out.Write(file.Bytes())
			return err
		}),
	}
	terraform.Flags().StringArrayVar(&kinds, "kind", nil, "only this kind, such as intention; may be repeated")
	return cli.Group(&cobra.Command{Use: "export", Short: "print what the mesh has, for other tools"}, terraform)
}

// withoutEgress leaves out the services that come and go with egress rules. Terraform would race with the servers for them.
func withoutEgress(ctx context.Context, api *client.Client, services []client.Item) []client.Item {
	rules, _ := api.List(ctx, client.KindEgress, client.Selection{}) // who can't read them exports none
	made := map[catalog.Name]bool{}
	for _, item := range rules.Items {
		var rule catalog.Egress
		if json.Unmarshal(item.Spec, &rule) == nil {
			made[rule.Ref()] = true
		}
	}
	return slices.DeleteFunc(services, func(item client.Item) bool { return made[serviceOf(item.Ref)] })
}

// exportKind adds all resources of a kind that users can write.
func exportKind(ctx context.Context, a *cli.App, api *client.Client, form client.Form, to *export.Terraform) error {
	sel := client.Selection{}
	if len(form.Kind.Parts()) > 1 {
		sel.Namespace = a.Namespace
	}
	newer := []client.Kind{client.KindGateway, client.KindPeer, client.KindExport, client.KindEgress}
	found, err := api.List(ctx, form.Kind, sel)
	if (form.Kind.IsTraffic() || slices.Contains(newer, form.Kind)) && client.CodeOf(err) == client.CodeNotFound {
		return nil // older servers have none
	}
	if err != nil {
		return err
	}
	if form.Kind == client.KindService {
		found.Items = withoutEgress(ctx, api, found.Items)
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
