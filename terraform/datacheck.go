package terraform

import (
	"context"

	"github.com/hashicorp/terraform-plugin-framework/datasource"
	"github.com/hashicorp/terraform-plugin-framework/datasource/schema"
	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/types"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
)

// An intentionCheck is the mesh_intention_check data source, which reports whether a call is allowed.
type intentionCheck struct{ mesh *mesh }

func newIntentionCheck() datasource.DataSource { return &intentionCheck{} }

type intentionCheckModel struct {
	Source      types.String `tfsdk:"source"`
	Destination types.String `tfsdk:"destination"`
	Port        types.String `tfsdk:"port"`
	Method      types.String `tfsdk:"method"`
	Path        types.String `tfsdk:"path"`
	Headers     types.Map    `tfsdk:"headers"`
	Allowed     types.Bool   `tfsdk:"allowed"`
	Reason      types.String `tfsdk:"reason"`
	Text        types.String `tfsdk:"text"`
}

func (d *intentionCheck) Metadata(_ context.Context, req datasource.MetadataRequest, resp *datasource.MetadataResponse) {
	resp.TypeName = req.ProviderTypeName + "_intention_check"
}

func (d *intentionCheck) Schema(_ context.Context, _ datasource.SchemaRequest, resp *datasource.SchemaResponse) {
	resp.Schema = schema.Schema{
		MarkdownDescription: "Checks whether intentions allow a call. Use it in a `check` block to test your rules.",
		Attributes: map[string]schema.Attribute{
			"source":      schema.StringAttribute{Required: true, MarkdownDescription: "The calling service, or its SPIFFE ID."},
			"destination": schema.StringAttribute{Required: true, MarkdownDescription: "The destination service."},
			"port":        schema.StringAttribute{Optional: true, MarkdownDescription: "The name of the port. If omitted, the default port is used."},
			"method":      schema.StringAttribute{Optional: true, MarkdownDescription: "The HTTP method. Omit both `method` and `path` to check a TCP connection."},
			"path":        schema.StringAttribute{Optional: true, MarkdownDescription: "The request path."},
			"headers":     schema.MapAttribute{ElementType: types.StringType, Optional: true, MarkdownDescription: "The request headers."},
			"allowed":     schema.BoolAttribute{Computed: true, MarkdownDescription: "Whether intentions allow the call. No call is made, so it may still fail."},
			"reason":      schema.StringAttribute{Computed: true, MarkdownDescription: "The reason code, such as `no-intention`."},
			"text":        schema.StringAttribute{Computed: true, MarkdownDescription: "A human-readable explanation of the decision."},
		},
	}
}

func (d *intentionCheck) Configure(_ context.Context, req datasource.ConfigureRequest, _ *datasource.ConfigureResponse) {
	d.mesh, _ = req.ProviderData.(*mesh)
}

func (d *intentionCheck) Read(ctx context.Context, req datasource.ReadRequest, resp *datasource.ReadResponse) {
	if d.mesh.settings.pending {
		resp.Diagnostics.AddError(tooEarly("mesh_intention_check"))
		return
	}
	var m intentionCheckModel
	resp.Diagnostics.Append(req.Config.Get(ctx, &m)...)
	question := client.AccessRequest{
		Source: m.Source.ValueString(), Destination: m.Destination.ValueString(), Port: m.Port.ValueString(), Method: m.Method.ValueString(), Path: m.Path.ValueString(),
	}
	headers := map[string]string{}
	if !m.Headers.IsNull() {
		resp.Diagnostics.Append(m.Headers.ElementsAs(ctx, &headers, false)...)
	}
	for name, value := range headers {
		if question.Headers == nil {
			question.Headers = map[string][]string{}
		}
		question.Headers[name] = []string{value}
	}
	if resp.Diagnostics.HasError() {
		return
	}
	answer, err := ask(ctx, d.mesh, func(api *client.Client) (client.Access, error) { return api.Check(ctx, question) })
	if err != nil {
		resp.Diagnostics.Append(failure("Could not check "+question.Source+" → "+question.Destination, err)...)
		return
	}
	if !answer.Allowed && answer.Intention == nil {
		resp.Diagnostics.Append(d.unknownServices(ctx, question.Source, question.Destination)...)
	}
	m.Allowed, m.Reason, m.Text = types.BoolValue(answer.Allowed), types.StringValue(answer.Reason), types.StringValue(answer.Text)
	resp.Diagnostics.Append(resp.State.Set(ctx, &m)...)
}

// unknownServices warns about names that no service has. No intention matches a mistyped name, so a check that expects a denial would pass.
func (d *intentionCheck) unknownServices(ctx context.Context, names ...string) (all diag.Diagnostics) {
	for _, text := range names {
		name, err := catalog.ParseName(text)
		if err != nil {
			continue // a SPIFFE ID or a peer mesh's service
		}
		ref := client.Ref{Kind: client.KindService, Parts: []string{name.Namespace, name.Name}}
		if _, err := peek(ctx, d.mesh, func(api *client.Client) (client.Item, error) { return api.Get(ctx, ref) }); client.CodeOf(err) == client.CodeNotFound {
			all.AddWarning("The check names an unknown service", "No intention matches this call, which could be caused by a typo: "+err.Error())
		}
	}
	return all
}

// caRoots is the mesh_ca_roots data source.
type caRoots struct{ mesh *mesh }

func newCARoots() datasource.DataSource { return &caRoots{} }

type caRootsModel struct {
	PEM     types.String `tfsdk:"pem"`
	Domains types.Map    `tfsdk:"trust_domains"`
}

func (d *caRoots) Metadata(_ context.Context, req datasource.MetadataRequest, resp *datasource.MetadataResponse) {
	resp.TypeName = req.ProviderTypeName + "_ca_roots"
}

func (d *caRoots) Schema(_ context.Context, _ datasource.SchemaRequest, resp *datasource.SchemaResponse) {
	resp.Schema = schema.Schema{
		MarkdownDescription: "Returns the mesh's root certificates.",
		Attributes: map[string]schema.Attribute{
			"pem":           schema.StringAttribute{Computed: true, MarkdownDescription: "The PEM-encoded root certificates of all trust domains."},
			"trust_domains": schema.MapAttribute{ElementType: types.StringType, Computed: true, MarkdownDescription: "The PEM-encoded root certificates, keyed by trust domain."},
		},
	}
}

func (d *caRoots) Configure(_ context.Context, req datasource.ConfigureRequest, _ *datasource.ConfigureResponse) {
	d.mesh, _ = req.ProviderData.(*mesh)
}

func (d *caRoots) Read(ctx context.Context, _ datasource.ReadRequest, resp *datasource.ReadResponse) {
	if d.mesh.settings.pending {
		resp.Diagnostics.AddError(tooEarly("mesh_ca_roots"))
		return
	}
	roots, err := ask(ctx, d.mesh, func(api *client.Client) (ca.Bundle, error) { return api.Roots(ctx) })
	if err != nil {
		resp.Diagnostics.Append(failure("Could not read the CA roots", err)...)
		return
	}
	all, byDomain := "", map[string]string{}
	for _, domain := range roots.TrustDomains() {
		byDomain[domain] = string(roots.PEM(domain))
		all += byDomain[domain]
	}
	domains, problems := types.MapValueFrom(ctx, types.StringType, byDomain)
	resp.Diagnostics.Append(problems...)
	resp.Diagnostics.Append(resp.State.Set(ctx, &caRootsModel{PEM: types.StringValue(all), Domains: domains})...)
}
