package terraform

import (
	"context"
	"fmt"
	"strconv"
	"time"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/types"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/credential"
	"github.com/meshd/meshd/server/client"
)

// A tokenResource is the mesh_token resource. The secret is write-only, so the state contains
// only the token's accessor.
type tokenResource struct{ mesh *mesh }

func newTokenResource() resource.Resource { return &tokenResource{} }

type tokenModel struct {
	ID            types.String `tfsdk:"id"`
	Accessor      types.String `tfsdk:"accessor"`
	Description   types.String `tfsdk:"description"`
	Policies      types.Set    `tfsdk:"policies"`
	Roles         types.Set    `tfsdk:"roles"`
	TTL           types.String `tfsdk:"ttl"`
	Expires       types.String `tfsdk:"expires"`
	Secret        types.String `tfsdk:"secret_wo"`
	SecretVersion types.Int64  `tfsdk:"secret_wo_version"`
}

func (r *tokenResource) Metadata(_ context.Context, req resource.MetadataRequest, resp *resource.MetadataResponse) {
	resp.TypeName = req.ProviderTypeName + "_token"
}

func (r *tokenResource) Schema(_ context.Context, _ resource.SchemaRequest, resp *resource.SchemaResponse) {
	resp.Schema = schema.Schema{
		MarkdownDescription: "Manages an API token. You supply the secret, for example from the `random_password` ephemeral resource, " +
			"and pass the same value to your secret store. Terraform never stores the secret. Requires Terraform 1.11 or later.",
		Attributes: map[string]schema.Attribute{
			"id":       schema.StringAttribute{Computed: true, MarkdownDescription: "The ID to use with `terraform import`, which is the accessor."},
			"accessor": schema.StringAttribute{Computed: true, MarkdownDescription: "The token's public identifier."},
			"description": schema.StringAttribute{
				Optional: true, MarkdownDescription: "A description of the token's purpose.",
			},
			"policies": schema.SetAttribute{ElementType: types.StringType, Optional: true, MarkdownDescription: "The access policies to attach to the token. At least one policy or role is required."},
			"roles":    schema.SetAttribute{ElementType: types.StringType, Optional: true, MarkdownDescription: "The roles to attach to the token."},
			"ttl": schema.StringAttribute{
				Optional: true, MarkdownDescription: "How long the token is valid, such as `720h`, measured from when the token is created or this value changes. " +
					"By default, the token expires with the provider's own token. Required under a pipeline's login. An expired token is replaced.",
			},
			"expires": schema.StringAttribute{Computed: true, MarkdownDescription: "When the token expires."},
			"secret_wo": schema.StringAttribute{
				Required: true, WriteOnly: true, Sensitive: true, MarkdownDescription: "The token's secret: 32 to 256 random printable characters with no spaces. " +
					"After the token is deleted, destroyed or rotated, later runs cannot reuse the secret. `-replace` requires a new one.",
			},
			"secret_wo_version": schema.Int64Attribute{
				Optional: true, MarkdownDescription: "Change this number to rotate the secret to the current value of `secret_wo`. The old secret stops working.",
			},
		},
	}
}

func (r *tokenResource) IdentitySchema(_ context.Context, _ resource.IdentitySchemaRequest, resp *resource.IdentitySchemaResponse) {
	resp.IdentitySchema = identityOf("accessor", "The token's public identifier.")
}

func (r *tokenResource) Configure(_ context.Context, req resource.ConfigureRequest, _ *resource.ConfigureResponse) {
	r.mesh, _ = req.ProviderData.(*mesh)
}

func (r *tokenResource) ValidateConfig(ctx context.Context, req resource.ValidateConfigRequest, resp *resource.ValidateConfigResponse) {
	var c tokenModel
	resp.Diagnostics.Append(req.Config.Get(ctx, &c)...)
	if isEmpty(c.Policies) && isEmpty(c.Roles) {
		resp.Diagnostics.AddError("Missing policies", "A token without policies or roles has no permissions. Set policies, roles or both.")
	}
	if _, err := ttlOf(c.TTL); err != nil {
		resp.Diagnostics.AddAttributeError(path.Root("ttl"), "Invalid value", err.Error())
	}
}

func isEmpty(set types.Set) bool { return !set.IsUnknown() && len(set.Elements()) == 0 }

func ttlOf(v types.String) (catalog.Duration, error) {
	if v.IsNull() || v.IsUnknown() {
		return 0, nil
	}
	d, err := catalog.ParseDuration(v.ValueString())
	if err == nil && d <= 0 {
		err = fmt.Errorf("%q must be a positive duration, such as 720h", v.ValueString())
	}
	return catalog.Duration(d), err
}

func names(ctx context.Context, set types.Set, all *diag.Diagnostics) []string {
	var out []string
	if !set.IsNull() {
		all.Append(set.ElementsAs(ctx, &out, false)...)
	}
	return out
}

// expiredKey marks an expired token in the resource's private state. Such a token must be replaced, because no other token can have its secret
// while the servers remember it.
const expiredKey = "expired"

// Terraform doesn't tell a provider why it replaces a resource, so a plan passes that on in the private state.
const (
	// reusableKey marks a deleted token whose secret the same run may use again. Its block was removed or renamed, or
	// the provider itself required the replacement.
	reusableKey = "reusable"
	// keptKey holds the accessor of a token that the provider planned to keep. If Terraform then plans the block again
	// without its state, the user has asked for a replacement.
	keptKey = "kept"
)

// ModifyPlan reviews the change, and plans a new expiry time when the TTL changes.
func (r *tokenResource) ModifyPlan(ctx context.Context, req resource.ModifyPlanRequest, resp *resource.ModifyPlanResponse) {
	if r.mesh != nil {
		resp.Diagnostics.Append(r.review(ctx, req)...)
	}
	if req.State.Raw.IsNull() {
		return
	}
	var plan, state tokenModel
	resp.Diagnostics.Append(req.State.Get(ctx, &state)...)
	if req.Plan.Raw.IsNull() {
		// With create_before_destroy, the apply also plans the deletion of a token that it has just replaced.
		if r.mesh != nil && !r.mesh.tokens.written(state.Accessor.ValueString()) {
			resp.Diagnostics.Append(resp.Private.SetKey(ctx, reusableKey, []byte("true"))...)
		}
		return
	}
	resp.Diagnostics.Append(req.Plan.Get(ctx, &plan)...)
	expired, problems := req.Private.GetKey(ctx, expiredKey)
	resp.Diagnostics.Append(problems...)
	// An expiring token can't be changed into one that never expires.
	if string(expired) == "true" || plan.TTL.IsNull() && !state.TTL.IsNull() {
		plan.ID, plan.Accessor, plan.Expires = types.StringUnknown(), types.StringUnknown(), types.StringUnknown()
		resp.Diagnostics.Append(resp.Plan.Set(ctx, &plan)...)
		resp.RequiresReplace = append(resp.RequiresReplace, path.Root("accessor"))
		resp.Diagnostics.Append(resp.Private.SetKey(ctx, keptKey, nil)...)
		resp.Diagnostics.Append(resp.Private.SetKey(ctx, reusableKey, []byte("true"))...)
		return
	}
	resp.Diagnostics.Append(resp.Private.SetKey(ctx, keptKey, []byte(strconv.Quote(state.Accessor.ValueString())))...)
	plan.ID, plan.Accessor = state.ID, state.Accessor
	if plan.TTL.Equal(state.TTL) {
		plan.Expires = state.Expires
	}
	resp.Diagnostics.Append(resp.Plan.Set(ctx, &plan)...)
}

// show copies a token's server-side fields into the model.
func (m *tokenModel) show(t client.Token) {
	m.ID, m.Accessor, m.Expires = types.StringValue(t.Accessor), types.StringValue(t.Accessor), types.StringNull()
	if t.Expires != nil {
		m.Expires = types.StringValue(t.Expires.UTC().Format(time.RFC3339))
	}
	m.Secret = types.StringNull()
}

func (r *tokenResource) Create(ctx context.Context, req resource.CreateRequest, resp *resource.CreateResponse) {
	var plan, config tokenModel
	resp.Diagnostics.Append(req.Plan.Get(ctx, &plan)...)
	resp.Diagnostics.Append(req.Config.Get(ctx, &config)...)
	ttl, _ := ttlOf(plan.TTL) // already checked by ValidateConfig
	request := client.TokenRequest{
		Description: plan.Description.ValueString(), TTL: ttl, Secret: credential.Clean(config.Secret.ValueString()),
		Policies: names(ctx, plan.Policies, &resp.Diagnostics), Roles: names(ctx, plan.Roles, &resp.Diagnostics),
	}
	if resp.Diagnostics.HasError() {
		return
	}
	made, err := retryWrite(ctx, r.mesh, client.CodeNotFound, dependencyTimeout, func() (client.NewToken, error) {
		// The token that has this secret may be deleted in the same run.
		return retryWrite(ctx, r.mesh, client.CodeConflict, conflictTimeout, func() (client.NewToken, error) {
			return r.mesh.tokens.create(func(handover string) (client.NewToken, error) {
				return ask(ctx, r.mesh, func(api *client.Client) (client.NewToken, error) { return api.CreateTokenWith(ctx, request, handover) })
			})
		})
	})
	if err != nil {
		resp.Diagnostics.Append(failure("Could not create the token", hinted(err, client.CodeNotFound, createFirst))...)
		return
	}
	resp.Diagnostics.Append(warnings(made.Warnings)...)
	if ttl == 0 && made.Token.Expires != nil { // the plan may have used another token, or had no server
		resp.Diagnostics.Append(inheritedExpiry(*made.Token.Expires))
	}
	plan.show(made.Token)
	resp.Diagnostics.Append(resp.State.Set(ctx, &plan)...)
	resp.Diagnostics.Append(identify(ctx, resp.Identity, "accessor", resp.State.Raw)...)
}

func (r *tokenResource) Read(ctx context.Context, req resource.ReadRequest, resp *resource.ReadResponse) {
	resp.Diagnostics.Append(identify(ctx, resp.Identity, "accessor", req.State.Raw)...)
	if r.mesh.settings.pending {
		return
	}
	var state tokenModel
	resp.Diagnostics.Append(req.State.Get(ctx, &state)...)
	if resp.Diagnostics.HasError() {
		return
	}
	t, err := ask(ctx, r.mesh, func(api *client.Client) (client.Token, error) { return api.Token(ctx, state.Accessor.ValueString()) })
	switch {
	case client.CodeOf(err) == client.CodeNotFound:
		if imported := state.Policies.IsNull() && state.Roles.IsNull(); !imported {
			resp.Diagnostics.Append(revokedElsewhere("Token "+state.Accessor.ValueString(), state.Expires)...)
		}
		resp.State.RemoveResource(ctx)
		return
	case err != nil:
		resp.Diagnostics.Append(failure("Could not read token "+state.Accessor.ValueString(), err)...)
		return
	}
	resp.Diagnostics.Append(resp.Private.SetKey(ctx, expiredKey, strconv.AppendBool(nil, t.Expired))...)
	state.show(t)
	if t.Description != state.Description.ValueString() {
		state.Description = types.StringValue(t.Description)
	}
	for _, list := range []struct {
		of  *types.Set
		are []string
	}{{&state.Policies, t.Policies}, {&state.Roles, t.Roles}} {
		if len(list.are) == 0 && len(list.of.Elements()) == 0 {
			continue
		}
		set, problems := types.SetValueFrom(ctx, types.StringType, list.are)
		resp.Diagnostics.Append(problems...)
		*list.of = set
	}
	resp.Diagnostics.Append(resp.State.Set(ctx, &state)...)
}

func (r *tokenResource) Update(ctx context.Context, req resource.UpdateRequest, resp *resource.UpdateResponse) {
	var plan, state, config tokenModel
	resp.Diagnostics.Append(req.Plan.Get(ctx, &plan)...)
	resp.Diagnostics.Append(req.State.Get(ctx, &state)...)
	resp.Diagnostics.Append(req.Config.Get(ctx, &config)...)
	accessor := state.Accessor.ValueString()
	update := client.TokenUpdate{
		Description: plan.Description.ValueString(),
		Policies:    names(ctx, plan.Policies, &resp.Diagnostics), Roles: names(ctx, plan.Roles, &resp.Diagnostics),
	}
	if !plan.TTL.Equal(state.TTL) {
		update.TTL, _ = ttlOf(plan.TTL)
	}
	if resp.Diagnostics.HasError() {
		return
	}
	t, err := retryWrite(ctx, r.mesh, client.CodeNotFound, dependencyTimeout, func() (client.Token, error) {
		return ask(ctx, r.mesh, func(api *client.Client) (client.Token, error) { return api.UpdateToken(ctx, accessor, update, false) })
	})
	if err == nil && !plan.SecretVersion.Equal(state.SecretVersion) && !plan.SecretVersion.IsNull() {
		rotate := client.RotateRequest{Secret: credential.Clean(config.Secret.ValueString())}
		var rotated client.NewToken
		rotated, err = ask(ctx, r.mesh, func(api *client.Client) (client.NewToken, error) { return api.RotateToken(ctx, accessor, rotate) })
		t = rotated.Token
	}
	if err != nil {
		resp.Diagnostics.Append(failure("Could not update token "+accessor, hinted(err, client.CodeNotFound, createFirst))...)
		return
	}
	plan.show(t)
	resp.Diagnostics.Append(resp.State.Set(ctx, &plan)...)
	resp.Diagnostics.Append(identify(ctx, resp.Identity, "accessor", resp.State.Raw)...)
}

func (r *tokenResource) Delete(ctx context.Context, req resource.DeleteRequest, resp *resource.DeleteResponse) {
	var state tokenModel
	resp.Diagnostics.Append(req.State.Get(ctx, &state)...)
	if resp.Diagnostics.HasError() {
		return
	}
	reusable, problems := req.Private.GetKey(ctx, reusableKey)
	resp.Diagnostics.Append(problems...)
	if accessor := state.Accessor.ValueString(); len(reusable) == 0 && r.mesh.tokens.written(accessor) {
		resp.Diagnostics.Append(keptCredentials("token "+accessor, "It keeps its secret and expiry time. Give the block a new secret_wo, delete the token from the mesh, and apply again."))
		return
	}
	err := r.mesh.tokens.delete(state.Accessor.ValueString(), func(handover string) error {
		if len(reusable) == 0 {
			handover = ""
		}
		_, err := ask(ctx, r.mesh, func(api *client.Client) (client.DeletedToken, error) {
			return api.DeleteTokenWith(ctx, state.Accessor.ValueString(), client.DeleteTokenOptions{Handover: handover})
		})
		return err
	})
	if err != nil && client.CodeOf(err) != client.CodeNotFound {
		resp.Diagnostics.Append(failure("Could not delete token "+state.Accessor.ValueString(), err)...)
	}
}

func (r *tokenResource) ImportState(ctx context.Context, req resource.ImportStateRequest, resp *resource.ImportStateResponse) {
	if req.ID == "" && req.Identity != nil {
		names, _ := treeOf(req.Identity.Raw).(map[string]any)
		req.ID, _ = names["accessor"].(string)
	}
	resp.Diagnostics.Append(resp.State.SetAttribute(ctx, path.Root("accessor"), req.ID)...)
	resp.Diagnostics.Append(resp.State.SetAttribute(ctx, path.Root("id"), req.ID)...)
}
