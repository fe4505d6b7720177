package terraform

import (
	"context"
	"slices"
	"time"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/ephemeral"
	"github.com/hashicorp/terraform-plugin-framework/ephemeral/schema"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/types"

	"github.com/meshd/meshd/internal/causes"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/export/tfshape"
)

// maxOneTimeTTL is the servers' limit on the lifetime of a single-use join token.
const maxOneTimeTTL = 24 * time.Hour

// Descriptions that the ephemeral resource and the managed resource share.
const (
	namePrefixText  = "The prefix that the name of every node that joins with a reusable token must start with, such as `web-`."
	maxUsesText     = "How many hosts can join with a reusable token."
	takeoverText    = "Whether a recreated host can take over the name of a stale node that the same reusable token created."
	forgetAfterText = "Makes the nodes ephemeral: the servers forget a node once it has been stale for this long, such as `30m`, or as soon as its host shuts down."
	accessorText    = "The token's public identifier, as shown by `meshctl token join list`."
)

// joinTokenFields are the attributes that the ephemeral resource and the managed resource share.
type joinTokenFields struct {
	Services    types.Set    `tfsdk:"services"`
	TTL         types.String `tfsdk:"ttl"`
	NamePrefix  types.String `tfsdk:"name_prefix"`
	MaxUses     types.Int64  `tfsdk:"max_uses"`
	Takeover    types.Bool   `tfsdk:"takeover"`
	ForgetAfter types.String `tfsdk:"forget_after"`
	Token       types.String `tfsdk:"token"`
	Accessor    types.String `tfsdk:"accessor"`
	Expires     types.String `tfsdk:"expires"`
}

// request returns the validated request for a token. node is empty for a reusable token.
func (f *joinTokenFields) request(ctx context.Context, node string, replace bool, all *diag.Diagnostics) client.JoinTokenRequest {
	request := client.JoinTokenRequest{
		Node: node, Replace: replace, Services: names(ctx, f.Services, all),
		NamePrefix: f.NamePrefix.ValueString(), MaxUses: int(f.MaxUses.ValueInt64()), Takeover: f.Takeover.ValueBool(),
	}
	var err error
	if request.TTL, err = ttlOf(f.TTL); err != nil {
		all.AddAttributeError(path.Root("ttl"), "Invalid value", err.Error())
	}
	if request.ForgetAfter, err = ttlOf(f.ForgetAfter); err != nil {
		all.AddAttributeError(path.Root("forget_after"), "Invalid value", err.Error())
	}
	switch {
	case all.HasError():
	case node == "" && !request.Reusable():
		all.AddError("Missing node name", "Set node for a single-use token, or name_prefix and max_uses for a reusable token.")
	case !request.Reusable() && request.TTL.Std() > maxOneTimeTTL:
		all.AddAttributeError(path.Root("ttl"), "Invalid value", "A single-use token is valid for at most 24h.")
	default:
		attributes := []tfshape.Attribute{{Name: "services", Many: tfshape.Set}, {Name: "ttl"}, {Name: "name_prefix"}, {Name: "max_uses"}, {Name: "takeover"}}
		all.Append(problems(attributes, nil, request.Validate())...)
	}
	return request
}

// create asks the servers for a token, and records it in f.
func (f *joinTokenFields) create(ctx context.Context, m *mesh, request client.JoinTokenRequest) diag.Diagnostics {
	made, err := ask(ctx, m, func(api *client.Client) (client.JoinToken, error) { return api.JoinToken(ctx, request) })
	if err != nil {
		return failure("Could not create a join token for "+request.Names(), err)
	}
	f.Token, f.Accessor, f.Expires = types.StringValue(made.Token), types.StringValue(made.Accessor), types.StringValue(made.Expires.UTC().Format(time.RFC3339))
	// Every run creates a single-use token, so it's normal that the host has already joined.
	return warnings(slices.DeleteFunc(made.Warnings, func(text string) bool {
		return made.WarningCodes[text] == causes.WarningNodeJoined
	}))
}

// A joinToken is the ephemeral mesh_join_token resource. Terraform never stores its token.
type joinToken struct{ mesh *mesh }

func newJoinToken() ephemeral.EphemeralResource { return &joinToken{} }

type joinTokenModel struct {
	joinTokenFields
	Node    types.String `tfsdk:"node"`
	Replace types.Bool   `tfsdk:"replace"`
}

func (r *joinToken) Metadata(_ context.Context, req ephemeral.MetadataRequest, resp *ephemeral.MetadataResponse) {
	resp.TypeName = req.ProviderTypeName + "_join_token"
}

func (r *joinToken) Schema(_ context.Context, _ ephemeral.SchemaRequest, resp *ephemeral.SchemaResponse) {
	resp.Schema = schema.Schema{
		MarkdownDescription: "Creates a token that allows a host to join the mesh. Terraform never stores the token, and creates a new one on every plan and apply. " +
			"Pass it to a write-only argument, such as the value of a secret in your secret store. If the provider's API token is read-only, the plan succeeds " +
			"without creating a token. For an autoscaling group, prefer the [managed resource](../resources/join_token.md), which keeps one reusable token across runs.",
		Attributes: map[string]schema.Attribute{
			"node": schema.StringAttribute{Optional: true, MarkdownDescription: "The host's node name. Required for a single-use token."},
			"services": schema.SetAttribute{
				ElementType: types.StringType, Optional: true,
				MarkdownDescription: "The services that the host is allowed to run, in the same format as in `mesh_node`. An existing node keeps its current services, and must not be allowed to run others. " +
					"Required for a reusable token.",
			},
			"ttl": schema.StringAttribute{
				Optional: true, MarkdownDescription: "How long the token is valid. For a single-use token, it is at most `24h` and defaults to `10m`. " +
					"For a reusable token, it is required and at most `90d`.",
			},
			"replace":      schema.BoolAttribute{Optional: true, MarkdownDescription: "Whether a new host can take over the name of an existing node with a single-use token."},
			"name_prefix":  schema.StringAttribute{Optional: true, MarkdownDescription: namePrefixText},
			"max_uses":     schema.Int64Attribute{Optional: true, MarkdownDescription: maxUsesText},
			"takeover":     schema.BoolAttribute{Optional: true, MarkdownDescription: takeoverText},
			"forget_after": schema.StringAttribute{Optional: true, MarkdownDescription: forgetAfterText},
			"token":        schema.StringAttribute{Computed: true, Sensitive: true, MarkdownDescription: "The join token."},
			"accessor":     schema.StringAttribute{Computed: true, MarkdownDescription: accessorText},
			"expires":      schema.StringAttribute{Computed: true, MarkdownDescription: "When the token expires."},
		},
	}
}

func (r *joinToken) Configure(_ context.Context, req ephemeral.ConfigureRequest, _ *ephemeral.ConfigureResponse) {
	r.mesh, _ = req.ProviderData.(*mesh)
}

func (r *joinToken) ValidateConfig(ctx context.Context, req ephemeral.ValidateConfigRequest, resp *ephemeral.ValidateConfigResponse) {
	if !req.Config.Raw.IsFullyKnown() {
		return
	}
	var m joinTokenModel
	resp.Diagnostics.Append(req.Config.Get(ctx, &m)...)
	m.request(ctx, m.Node.ValueString(), m.Replace.ValueBool(), &resp.Diagnostics)
}

func (r *joinToken) Open(ctx context.Context, req ephemeral.OpenRequest, resp *ephemeral.OpenResponse) {
	var m joinTokenModel
	resp.Diagnostics.Append(req.Config.Get(ctx, &m)...)
	request := m.request(ctx, m.Node.ValueString(), m.Replace.ValueBool(), &resp.Diagnostics)
	if resp.Diagnostics.HasError() {
		return
	}
	// An unknown value suits a plan. In an apply, Terraform 1.11 crashes if a provisioner gets one, so a permission error is better there.
	m.Token, m.Accessor, m.Expires = types.StringUnknown(), types.StringUnknown(), types.StringUnknown()
	if who, err := r.mesh.whoami(ctx); err == nil && isReadOnly(who) && r.mesh.command.name != "apply" {
		resp.Diagnostics.AddWarning("No join token was created", "The provider's API token is read-only. That is enough for a plan, "+
			"but an apply needs a token that can create join tokens for "+request.Names()+".")
	} else if !r.mesh.settings.pending {
		resp.Diagnostics.Append(m.create(ctx, r.mesh, request)...)
	}
	resp.Diagnostics.Append(resp.Result.Set(ctx, &m)...)
}
