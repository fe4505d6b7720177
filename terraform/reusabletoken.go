package terraform

import (
	"context"
	"slices"
	"time"

	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/boolplanmodifier"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/int64planmodifier"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/planmodifier"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/setplanmodifier"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/stringplanmodifier"
	"github.com/hashicorp/terraform-plugin-framework/types"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
)

// A reusableToken is the managed mesh_join_token resource. Unlike the ephemeral one, it keeps one token across runs, which a launch
// template needs: its user data isn't write-only, and a host can only take over a name with the token that created it.
type reusableToken struct{ mesh *mesh }

func newReusableToken() resource.Resource { return &reusableToken{} }

func (r *reusableToken) Metadata(_ context.Context, req resource.MetadataRequest, resp *resource.MetadataResponse) {
	resp.TypeName = req.ProviderTypeName + "_join_token"
}

func (r *reusableToken) Schema(_ context.Context, _ resource.SchemaRequest, resp *resource.SchemaResponse) {
	replace := []planmodifier.String{stringplanmodifier.RequiresReplace()}
	resp.Schema = schema.Schema{
		MarkdownDescription: "Manages a reusable join token for a group of hosts, such as an autoscaling group. The token is stored in the Terraform state. " +
			"Changing any argument replaces it, and a token that has expired, reached its limit or been revoked is created again. " +
			"A token is also replaced when a root rotation has broken it or is about to. " +
			"Destroying the resource revokes the token, but the nodes that it admitted stay in the mesh. " +
			"For a single host, use the [ephemeral resource](../ephemeral-resources/join_token.md).",
		Attributes: map[string]schema.Attribute{
			"name_prefix": schema.StringAttribute{Required: true, PlanModifiers: replace, MarkdownDescription: namePrefixText},
			"services": schema.SetAttribute{
				ElementType: types.StringType, Required: true, PlanModifiers: []planmodifier.Set{setplanmodifier.RequiresReplace()},
				MarkdownDescription: "The services that the hosts are allowed to run, in the same format as in `mesh_node`.",
			},
			"max_uses":     schema.Int64Attribute{Required: true, PlanModifiers: []planmodifier.Int64{int64planmodifier.RequiresReplace()}, MarkdownDescription: maxUsesText},
			"ttl":          schema.StringAttribute{Required: true, PlanModifiers: replace, MarkdownDescription: "How long the token is valid, up to `90d`."},
			"takeover":     schema.BoolAttribute{Optional: true, PlanModifiers: []planmodifier.Bool{boolplanmodifier.RequiresReplace()}, MarkdownDescription: takeoverText},
			"forget_after": schema.StringAttribute{Optional: true, PlanModifiers: replace, MarkdownDescription: forgetAfterText},
			"token":        schema.StringAttribute{Computed: true, Sensitive: true, MarkdownDescription: "The join token."},
			"accessor":     schema.StringAttribute{Computed: true, MarkdownDescription: accessorText},
			"expires":      schema.StringAttribute{Computed: true, MarkdownDescription: "When the token expires."},
		},
	}
}

func (r *reusableToken) Configure(_ context.Context, req resource.ConfigureRequest, _ *resource.ConfigureResponse) {
	r.mesh, _ = req.ProviderData.(*mesh)
}

func (r *reusableToken) ValidateConfig(ctx context.Context, req resource.ValidateConfigRequest, resp *resource.ValidateConfigResponse) {
	if !req.Config.Raw.IsFullyKnown() {
		return
	}
	var f joinTokenFields
	resp.Diagnostics.Append(req.Config.Get(ctx, &f)...)
	f.request(ctx, "", false, &resp.Diagnostics)
}

func (r *reusableToken) Create(ctx context.Context, req resource.CreateRequest, resp *resource.CreateResponse) {
	var f joinTokenFields
	resp.Diagnostics.Append(req.Plan.Get(ctx, &f)...)
	request := f.request(ctx, "", false, &resp.Diagnostics)
	if resp.Diagnostics.HasError() {
		return
	}
	if resp.Diagnostics.Append(f.create(ctx, r.mesh, request)...); !resp.Diagnostics.HasError() {
		resp.Diagnostics.Append(resp.State.Set(ctx, &f)...)
	}
}

// Read removes a token that no longer admits hosts from the state, so that Terraform creates a new one.
func (r *reusableToken) Read(ctx context.Context, req resource.ReadRequest, resp *resource.ReadResponse) {
	var f joinTokenFields
	if resp.Diagnostics.Append(req.State.Get(ctx, &f)...); resp.Diagnostics.HasError() || r.mesh.settings.pending {
		return
	}
	switch info, err := r.lookUp(ctx, f); {
	case err != nil:
		resp.Diagnostics.Append(failure("Could not read join token "+f.Accessor.ValueString(), err)...)
	case info.State == "":
		resp.Diagnostics.Append(revokedElsewhere("Join token "+f.Accessor.ValueString(), f.Expires)...)
		resp.State.RemoveResource(ctx)
	case info.State != client.JoinTokenActive:
		resp.State.RemoveResource(ctx)
	}
}

// ModifyPlan replaces a token that a root rotation has broken or is about to break. Removing it from the state wouldn't revoke it, and it
// would keep the rotation on hold.
func (r *reusableToken) ModifyPlan(ctx context.Context, req resource.ModifyPlanRequest, resp *resource.ModifyPlanResponse) {
	if req.State.Raw.IsNull() || req.Plan.Raw.IsNull() || r.mesh == nil || r.mesh.settings.pending {
		return
	}
	var f joinTokenFields
	if resp.Diagnostics.Append(req.State.Get(ctx, &f)...); resp.Diagnostics.HasError() {
		return
	}
	switch info, err := r.lookUp(ctx, f); {
	case err != nil:
		resp.Diagnostics.Append(failure("Could not read join token "+f.Accessor.ValueString(), err)...)
	case info.RootState != "":
		for _, name := range []string{"token", "accessor", "expires"} {
			resp.Diagnostics.Append(resp.Plan.SetAttribute(ctx, path.Root(name), types.StringUnknown())...)
		}
		resp.RequiresReplace.Append(path.Root("accessor"))
		resp.Diagnostics.AddWarning("Join token "+info.Accessor+" will be replaced",
			"The token pins an earlier root certificate, so a root rotation has broken it or is about to.")
	}
}

// lookUp returns the token as the servers list it, or the zero value if it was revoked. The list omits what the caller may not read, so
// without that permission, only the expiry time counts.
func (r *reusableToken) lookUp(ctx context.Context, f joinTokenFields) (info client.JoinTokenInfo, _ error) {
	question := client.CanRequest{Verb: catalog.VerbRead, Kind: "join_token", Name: f.NamePrefix.ValueString() + "*"}
	can, err := ask(ctx, r.mesh, func(api *client.Client) (client.Can, error) { return api.Can(ctx, question) })
	if err != nil {
		return info, err
	}
	if !can.Allowed {
		expires, err := time.Parse(time.RFC3339, f.Expires.ValueString())
		if time.Now().Before(expires) {
			info.State = client.JoinTokenActive
		}
		return info, err
	}
	found, err := ask(ctx, r.mesh, func(api *client.Client) (client.JoinTokens, error) { return api.JoinTokens(ctx, "") })
	if i := slices.IndexFunc(found.Tokens, func(t client.JoinTokenInfo) bool { return t.Accessor == f.Accessor.ValueString() }); i >= 0 {
		info = found.Tokens[i]
	}
	return info, err
}

// Update changes nothing, because every argument forces a replacement.
func (r *reusableToken) Update(_ context.Context, req resource.UpdateRequest, resp *resource.UpdateResponse) {
	resp.State.Raw = req.State.Raw
}

func (r *reusableToken) Delete(ctx context.Context, req resource.DeleteRequest, resp *resource.DeleteResponse) {
	var f joinTokenFields
	if resp.Diagnostics.Append(req.State.Get(ctx, &f)...); resp.Diagnostics.HasError() {
		return
	}
	accessor := f.Accessor.ValueString()
	_, err := ask(ctx, r.mesh, func(api *client.Client) (client.JoinTokenInfo, error) { return api.RevokeJoinToken(ctx, accessor) })
	if err != nil && client.CodeOf(err) != client.CodeNotFound {
		resp.Diagnostics.Append(failure("Could not revoke join token "+accessor, err)...)
	}
}
