package resource

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"

	"github.com/hashicorp/hcl/v2/hclsyntax"
	"github.com/hashicorp/hcl/v2/hclwrite"
	"github.com/spf13/cobra"
	"github.com/zclconf/go-cty/cty"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/terraform/shape"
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
			file := hclwrite.NewEmptyFile()
			x := exporter{body: file.Body(), labels: map[string]bool{}, addresses: map[client.Kind]map[string]string{}}
			for _, form := range client.Forms() {
				if len(wanted) > 0 && !wanted[form.Kind] {
					continue
				}
				if err := x.kind(ctx, a, api, form); err != nil {
					return err
				}
				delete(wanted, form.Kind)
			}
			for kind := range wanted {
				return cli.Usage("--kind %s: nobody writes %s; agents and the servers make them", kind, kind.Collection())
			}
			_, err := a.Out.Write(hclwrite.Format(file.Bytes()))
			return err
		}),
	}
	terraform.Flags().StringArrayVar(&kinds, "kind", nil, "only this kind, such as intention; may be repeated")
	return cli.Group(&cobra.Command{Use: "export", Short: "print what the mesh has, for other tools"}, terraform)
}

// An exporter writes blocks.
type exporter struct {
	body      *hclwrite.Body
	labels    map[string]bool
	addresses map[client.Kind]map[string]string // by kind and ID
}

// kind writes the blocks of all resources of a kind that users can write.
func (x *exporter) kind(ctx context.Context, a *cli.App, api *client.Client, form client.Form) error {
	x.addresses[form.Kind] = map[string]string{}
	sel := client.Selection{}
	if len(form.Kind.Parts()) > 1 {
		sel.Namespace = a.Namespace
	}
	found, err := api.List(ctx, form.Kind, sel)
	if form.Kind.IsTraffic() && client.CodeOf(err) == client.CodeNotFound {
		return nil // older servers have none
	}
	if err != nil {
		return err
	}
	attributes := shape.Of(form)
	for _, item := range found.Items {
		if item.Revision == 0 || form.Kind == client.KindNamespace && item.Name == catalog.DefaultNamespace {
			continue // it always exists
		}
		full, _, err := form.Full(item.Spec)
		if err != nil {
			return fmt.Errorf("%s: this version cannot read it: %w", item.Name, err)
		}
		meaning, err := shape.Read(attributes, full)
		if err != nil {
			return fmt.Errorf("%s: %w", item.Name, err)
		}
		written, err := shape.Read(attributes, item.Spec)
		if err != nil {
			return fmt.Errorf("%s: %w", item.Name, err)
		}
		id := shape.ID(form, meaning)
		name := label(id, string(form.Kind), x.labels)
		if len(x.labels) > 1 {
			x.body.AppendNewline()
		}
		address := "mesh_" + string(form.Kind) + "." + name
		x.addresses[form.Kind][id] = address
		block := x.body.AppendNewBlock("import", nil).Body()
		block.SetAttributeRaw("to", hclwrite.TokensForIdentifier(address))
		block.SetAttributeValue("id", cty.StringVal(id))
		block = x.body.AppendNewBlock("resource", []string{"mesh_" + string(form.Kind), name}).Body()
		for _, attribute := range attributes {
			if v := written[attribute.Name]; v != nil {
				block.SetAttributeRaw(attribute.Name, tokensOf(v))
			}
		}
		if needs := x.needs(form.Kind, meaning); len(needs) > 0 {
			block.SetAttributeRaw("depends_on", hclwrite.TokensForTuple(needs))
		}
	}
	return nil
}

// needs returns the exported resources without which this one can't exist, so that
// Terraform creates them before it, and deletes them after it.
func (x *exporter) needs(kind client.Kind, tree map[string]any) []hclwrite.Tokens {
	names := map[string]client.Kind{}
	switch kind {
	case client.KindService, client.KindServicePolicy, client.KindRoute:
		namespace, _ := tree["namespace"].(string)
		names[namespace] = client.KindNamespace
	case client.KindIntention:
		for _, end := range []string{"source", "destination"} {
			text, _ := tree[end].(string)
			namespace, _, _ := strings.Cut(text, "/") // those of another trust domain need none here
			names[namespace] = client.KindNamespace
		}
	case client.KindRole:
		policies, _ := tree["policies"].([]any)
		for _, policy := range policies {
			name, _ := policy.(string)
			names[name] = client.KindPolicy
		}
	default: // needs nothing
	}
	var all []hclwrite.Tokens
	for _, name := range slices.Sorted(maps.Keys(names)) {
		if address, exported := x.addresses[names[name]][name]; exported {
			all = append(all, hclwrite.TokensForIdentifier(address))
		}
	}
	return all
}

var notInLabels = regexp.MustCompile(`[^A-Za-z0-9_]+`) //nolint:gochecknoglobals // compiled once, never changed

// label returns a name for a block that no other one of its kind has.
func label(id, kind string, taken map[string]bool) string {
	name := strings.Trim(notInLabels.ReplaceAllString(strings.ReplaceAll(id, "*", "all"), "_"), "_")
	if name == "" || name[0] >= '0' && name[0] <= '9' {
		name = "_" + name
	}
	free := name
	for n := 2; taken[kind+"."+free]; n++ {
		free = fmt.Sprintf("%s_%d", name, n)
	}
	taken[kind+"."+free] = true
	return free
}

// tokensOf returns a tree of package shape as people write HCL: lists of objects have a
// line for each.
func tokensOf(tree any) hclwrite.Tokens {
	newline := &hclwrite.Token{Type: hclsyntax.TokenNewline, Bytes: []byte("\n")}
	switch v := tree.(type) {
	case string:
		return hclwrite.TokensForValue(cty.StringVal(v))
	case bool:
		return hclwrite.TokensForValue(cty.BoolVal(v))
	case json.Number:
		n, _ := cty.ParseNumberVal(v.String()) // JSON has checked it
		return hclwrite.TokensForValue(n)
	case []any:
		elements := make([]hclwrite.Tokens, len(v))
		objects := false
		for i, one := range v {
			elements[i] = tokensOf(one)
			_, object := one.(map[string]any)
			objects = objects || object
		}
		if !objects {
			return hclwrite.TokensForTuple(elements)
		}
		out := hclwrite.Tokens{{Type: hclsyntax.TokenOBrack, Bytes: []byte("[")}, newline}
		for _, one := range elements {
			out = append(append(out, one...), &hclwrite.Token{Type: hclsyntax.TokenComma, Bytes: []byte(",")}, newline)
		}
		return append(out, &hclwrite.Token{Type: hclsyntax.TokenCBrack, Bytes: []byte("]")})
	case map[string]any:
		var fields []hclwrite.ObjectAttrTokens
		for _, name := range slices.Sorted(maps.Keys(v)) {
			key := hclwrite.TokensForIdentifier(name)
			if !hclsyntax.ValidIdentifier(name) || name == "for" { // which would begin a loop
				key = hclwrite.TokensForValue(cty.StringVal(name))
			}
			fields = append(fields, hclwrite.ObjectAttrTokens{Name: key, Value: tokensOf(v[name])})
		}
		return hclwrite.TokensForObject(fields)
	default:
		return hclwrite.TokensForIdentifier("null")
	}
}
