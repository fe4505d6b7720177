package terraform

import (
	"context"
	"encoding/json"
	"fmt"
	"reflect"
	"time"

	"github.com/hashicorp/terraform-plugin-framework/datasource"
	"github.com/hashicorp/terraform-plugin-framework/datasource/schema"
	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/types"
	"github.com/hashicorp/terraform-plugin-go/tftypes"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/export/tfshape"
)

// A listing is a data source that lists all resources of one kind, keyed by name.
type listing struct {
	name, text string
	item       []tfshape.Attribute
	// filters are those of client.Selection that apply: "namespace", "prefix", "labels".
	filters []string
	list    func(context.Context, *mesh, client.Selection) (map[string]any, error)
	mesh    *mesh
}

// listings returns a data source for each resource kind, plus one each for API tokens and servers.
func listings() []*listing {
	forms := map[client.Kind]client.Form{}
	for _, f := range client.Forms() {
		forms[f.Kind] = f
	}
	var all []*listing
	for _, kind := range client.Kinds() {
		l := &listing{name: kind.Collection(), text: "Lists all `" + string(kind) + "` resources that the API token can read.", filters: []string{"prefix"}}
		if len(kind.Parts()) > 1 {
			l.filters = append(l.filters, "namespace")
		}
		if kind == client.KindNode {
			l.filters = append(l.filters, "labels")
		}
		key := func(i client.Item) string { return i.Name }
		if form, written := forms[kind]; written {
			r := newKindResource(form)
			l.item = r.attributes
			key = func(i client.Item) string {
				if full, _, err := r.fullSpec(i.Spec); err == nil {
					return r.idOf(full)
				}
				return i.Name
			}
		} else {
			l.item = tfshape.Struct(others()[kind])
		}
		if status, has := statuses()[kind]; has {
			l.item = append(l.item, tfshape.Attribute{Name: "status", Type: tfshape.Object, Fields: tfshape.Struct(status)})
		}
		l.list = l.ofKind(kind, key)
		all = append(all, l)
	}
	return append(all,
		&listing{
			name: "tokens", text: "Lists all API tokens that the provider's token can read, keyed by accessor. Secrets are not included.", item: tfshape.Struct(reflect.TypeFor[client.Token]()),
			list: func(ctx context.Context, m *mesh, _ client.Selection) (map[string]any, error) {
				found, err := ask(ctx, m, func(api *client.Client) (client.Tokens, error) { return api.Tokens(ctx) })
				return byKey(found.Tokens, func(t client.Token) string { return t.Accessor }, err)
			},
		},
		&listing{
			name: "members", text: "Lists the mesh's servers.", item: tfshape.Struct(reflect.TypeFor[client.Member]()),
			list: func(ctx context.Context, m *mesh, _ client.Selection) (map[string]any, error) {
				found, err := ask(ctx, m, func(api *client.Client) (client.Members, error) { return api.Members(ctx) })
				return byKey(found.Members, func(m client.Member) string { return m.Name }, err)
			},
		})
}

// statuses returns the status type of each resource kind.
func statuses() map[client.Kind]reflect.Type {
	return map[client.Kind]reflect.Type{
		client.KindNode: reflect.TypeFor[client.NodeStatus](), client.KindService: reflect.TypeFor[client.ServiceStatus](),
		client.KindInstance: reflect.TypeFor[client.InstanceStatus](), client.KindSet: reflect.TypeFor[client.SetStatus](),
		client.KindRollout: reflect.TypeFor[struct {
			State      string  `json:"state"`
			Reason     string  `json:"reason"`
			Percent    float64 `json:"percent"`
			Verdict    string  `json:"verdict"`
			GuardLimit string  `json:"guard_limit"`
		}](),
	}
}

// others returns the spec types of the kinds that users don't write.
func others() map[client.Kind]reflect.Type {
	return map[client.Kind]reflect.Type{
		client.KindInstance: reflect.TypeFor[catalog.Instance](),
		client.KindSet: reflect.TypeFor[struct {
			Name    string    `json:"name"`
			Updated time.Time `json:"updated"`
			By      string    `json:"by"`
		}](),
	}
}

func (l *listing) ofKind(kind client.Kind, key func(client.Item) string) func(context.Context, *mesh, client.Selection) (map[string]any, error) {
	return func(ctx context.Context, m *mesh, selection client.Selection) (map[string]any, error) {
		found, err := ask(ctx, m, func(api *client.Client) (client.List, error) { return api.List(ctx, kind, selection) })
		if err != nil {
			return nil, err
		}
		all := map[string]any{}
		for _, item := range found.Items {
			var tree map[string]any
			if err := json.Unmarshal(item.Spec, &tree); err != nil || tree == nil {
				tree = map[string]any{}
			}
			if len(item.Status) > 0 {
				tree["status"] = item.Status
			}
			if all[key(item)], err = readItem(l.item, tree); err != nil {
				return nil, fmt.Errorf("%s %s: %w", kind, item.Name, err)
			}
		}
		return all, nil
	}
}

func readItem(attributes []tfshape.Attribute, item any) (map[string]any, error) {
	raw, err := json.Marshal(item)
	if err != nil {
		return nil, fmt.Errorf("read the response: %w", err)
	}
	return tfshape.Read(attributes, raw)
}

func byKey[T any](items []T, key func(T) string, err error) (map[string]any, error) {
	all := map[string]any{}
	for _, item := range items {
		if err == nil {
			all[key(item)], err = readItem(tfshape.Struct(reflect.TypeFor[T]()), item)
		}
	}
	return all, err
}

func (l *listing) Metadata(_ context.Context, req datasource.MetadataRequest, resp *datasource.MetadataResponse) {
	resp.TypeName = req.ProviderTypeName + "_" + l.name
}

func (l *listing) Schema(_ context.Context, _ datasource.SchemaRequest, resp *datasource.SchemaResponse) {
	resp.Schema = schema.Schema{MarkdownDescription: l.text, Attributes: map[string]schema.Attribute{
		l.name: schema.MapAttribute{ElementType: objectOf(l.item), Computed: true, MarkdownDescription: "The results, keyed by name or ID."},
	}}
	for _, filter := range l.filters {
		switch filter {
		case "namespace":
			resp.Schema.Attributes[filter] = schema.StringAttribute{Optional: true, MarkdownDescription: "Limits the results to this namespace. Intentions are filtered by their destination's namespace."}
		case "prefix":
			resp.Schema.Attributes[filter] = schema.StringAttribute{
				Optional: true, MarkdownDescription: "Limits the results to names with this prefix. Instances are filtered by service name, and intentions by destination.",
			}
		case "labels":
			resp.Schema.Attributes[filter] = schema.MapAttribute{ElementType: types.StringType, Optional: true, MarkdownDescription: "Limits the results to nodes that have all of these labels."}
		}
	}
}

func (l *listing) Configure(_ context.Context, req datasource.ConfigureRequest, _ *datasource.ConfigureResponse) {
	l.mesh, _ = req.ProviderData.(*mesh)
}

func (l *listing) Read(ctx context.Context, req datasource.ReadRequest, resp *datasource.ReadResponse) {
	if l.mesh.settings.pending {
		resp.Diagnostics.AddError(tooEarly("mesh_" + l.name))
		return
	}
	tree, _ := treeOf(req.Config.Raw).(map[string]any)
	selection := client.Selection{}
	selection.Namespace, _ = tree["namespace"].(string)
	selection.Prefix, _ = tree["prefix"].(string)
	labels, _ := tree["labels"].(map[string]any)
	for name, value := range labels {
		selection.Labels = append(selection.Labels, fmt.Sprintf("%s=%v", name, value))
	}
	if resp.Diagnostics.Append(emptyFilters(req.Config.Raw)...); resp.Diagnostics.HasError() {
		return
	}
	found, err := l.list(ctx, l.mesh, selection)
	if err == nil {
		tree[l.name] = found
		resp.State.Raw, err = valueOf(req.Config.Raw.Type(), tree)
	}
	if err != nil {
		resp.Diagnostics.Append(failure("Could not read the "+l.name, err)...)
	}
}

// emptyFilters rejects filters that would match everything, which usually come from an unset variable.
func emptyFilters(config tftypes.Value) (all diag.Diagnostics) {
	const summary, detail = "Empty filter", "This filter is empty, so it would not limit the results. Set a value, or remove the filter."
	fields := fieldsOf(config)
	for _, name := range []string{"namespace", "prefix"} {
		if v, has := fields[name]; has && treeOf(v) == any("") {
			all.AddAttributeError(path.Root(name), summary, detail)
		}
	}
	if labels, has := fields["labels"]; has {
		for name, v := range fieldsOf(labels) {
			if v.IsNull() {
				all.AddAttributeError(path.Root("labels").AtMapKey(name), summary, detail)
			}
		}
	}
	return all
}

// tooEarly returns the diagnostic for a data source that is read while the provider's own configuration is unknown.
func tooEarly(what string) (summary, detail string) {
	return "Provider configuration is not known yet", "The provider's configuration depends on resources that have not been created yet. " +
		"Add those resources to depends_on in the " + what + " data source so that Terraform reads it after creating them."
}
