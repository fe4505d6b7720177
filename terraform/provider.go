// Package terraform implements the Terraform provider for meshd. Most of its resources are derived
// from the list of writable kinds in server/client, so a new kind needs only descriptions here.
package terraform

import (
	"context"
	"fmt"
	"time"

	"github.com/hashicorp/terraform-plugin-framework/datasource"
	"github.com/hashicorp/terraform-plugin-framework/ephemeral"
	"github.com/hashicorp/terraform-plugin-framework/function"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/provider"
	"github.com/hashicorp/terraform-plugin-framework/provider/schema"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/types"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/credential"
	"github.com/meshd/meshd/server/client"
)

// Address is the provider's name in required_providers.
const Address = "registry.terraform.io/meshd/mesh"

type meshProvider struct{ version string }

// New returns a provider that reports the given version.
func New(version string) provider.Provider { return &meshProvider{version: version} }

func (p *meshProvider) Metadata(_ context.Context, _ provider.MetadataRequest, resp *provider.MetadataResponse) {
	resp.TypeName, resp.Version = "mesh", p.version
}

type providerModel struct {
	Address   types.String `tfsdk:"address"`
	Token     types.String `tfsdk:"token"`
	TokenFile types.String `tfsdk:"token_file"`
	CAPEM     types.String `tfsdk:"ca_pem"`
	CAFile    types.String `tfsdk:"ca_file"`
	RetryFor  types.String `tfsdk:"retry_for"`
}

func (p *meshProvider) Schema(_ context.Context, _ provider.SchemaRequest, resp *provider.SchemaResponse) {
	resp.Schema = schema.Schema{
		MarkdownDescription: "Manages the services, nodes, intentions and access policies of a [meshd](https://github.com/meshd/meshd) service mesh.",
		Attributes: map[string]schema.Attribute{
			"address": schema.StringAttribute{
				Optional: true, MarkdownDescription: "The server address, such as `10.0.0.11:7400`, or a comma-separated list of addresses. Defaults to the `MESH_ADDR` environment variable.",
			},
			"token": schema.StringAttribute{Optional: true, Sensitive: true, MarkdownDescription: "The API token. Defaults to the `MESH_TOKEN` environment variable."},
			"token_file": schema.StringAttribute{
				Optional: true, MarkdownDescription: "The path to a file that contains the API token. The file is read again if the token expires during a run. " +
					"Defaults to the `MESH_TOKEN_FILE` environment variable.",
			},
			"ca_pem":  schema.StringAttribute{Optional: true, MarkdownDescription: "The mesh's PEM-encoded root certificates, as printed by `meshctl ca roots`."},
			"ca_file": schema.StringAttribute{Optional: true, MarkdownDescription: "The path to a file that contains the root certificates. Defaults to the `MESH_CACERT` environment variable."},
			"retry_for": schema.StringAttribute{
				Optional: true, MarkdownDescription: "How long to keep retrying when no server responds. Use a longer value, such as `5m`, if the same configuration creates the servers. " +
					"Defaults to `30s`, or `5s` for the first connection.",
			},
		},
	}
}

// Configure records the connection settings without connecting. It does not apply defaults to
// values that are unknown until apply.
func (p *meshProvider) Configure(ctx context.Context, req provider.ConfigureRequest, resp *provider.ConfigureResponse) {
	var c providerModel
	resp.Diagnostics.Append(req.Config.Get(ctx, &c)...)
	if resp.Diagnostics.HasError() {
		return
	}
	s := settings{
		address: or(c.Address, "MESH_ADDR"), roots: c.CAPEM.ValueString(),
		pending: c.Address.IsUnknown() || c.Token.IsUnknown() || c.TokenFile.IsUnknown() || c.CAPEM.IsUnknown() || c.CAFile.IsUnknown(),
	}
	switch {
	case !c.Token.IsNull():
		s.token = credential.Clean(c.Token.ValueString())
	case !c.TokenFile.IsNull():
		s.tokenFile = c.TokenFile.ValueString()
	default:
		s.token, s.tokenFile = credential.Getenv("MESH_TOKEN"), credential.Getenv("MESH_TOKEN_FILE")
	}
	if file := or(c.CAFile, "MESH_CACERT"); s.roots == "" && file != "" && !s.pending {
		data, err := credential.ReadFile(file)
		if err != nil {
			resp.Diagnostics.AddAttributeError(path.Root("ca_file"), "Could not read the CA roots", err.Error())
			return
		}
		s.roots, s.rootsFile = string(data), file
	}
	if text := c.RetryFor.ValueString(); text != "" {
		timeout, err := catalog.ParseDuration(text)
		if err != nil || timeout <= 0 {
			resp.Diagnostics.AddAttributeError(path.Root("retry_for"), "Invalid value", fmt.Sprintf("%q must be a positive duration, such as 5m", text))
			return
		}
		s.timeout = timeout.Truncate(time.Millisecond)
	}
	m := &mesh{settings: s, command: parentCommand()}
	resp.ResourceData, resp.DataSourceData, resp.EphemeralResourceData = m, m, m
}

func or(v types.String, variable string) string {
	if v.IsNull() {
		return credential.Getenv(variable)
	}
	return v.ValueString()
}

func (p *meshProvider) Resources(context.Context) []func() resource.Resource {
	all := []func() resource.Resource{newIntentionsResource, newTokenResource, newPeerToken, newPeerJoin, newReusableToken}
	for _, f := range client.Forms() {
		one := newKindResource(f) // built once, because deriving the attributes is slow and every call requests a resource
		all = append(all, func() resource.Resource { return &kindResource{form: one.form, attributes: one.attributes} })
	}
	return all
}

func (p *meshProvider) DataSources(context.Context) []func() datasource.DataSource {
	all := []func() datasource.DataSource{newIntentionCheck, newCARoots}
	for i := range listings() {
		all = append(all, func() datasource.DataSource { return listings()[i] })
	}
	return all
}

func (p *meshProvider) EphemeralResources(context.Context) []func() ephemeral.EphemeralResource {
	return []func() ephemeral.EphemeralResource{newJoinToken}
}

func (p *meshProvider) Functions(context.Context) []func() function.Function {
	return []func() function.Function{newSpiffeID, newParseSpiffeID}
}
