package terraform

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/types"

	"github.com/meshd/meshd/internal/credential"
	"github.com/meshd/meshd/server/client"
)

// The servers' limits on the length of a token's secret.
const (
	minSecret = 32
	maxSecret = 256
)

// checkSecret rejects a secret that the servers would reject. It also rejects an empty one, which the servers would replace with a random
// secret that Terraform then discards.
func checkSecret(v types.String) (all diag.Diagnostics) {
	if v.IsUnknown() { // the apply plans the change again once it is known
		return nil
	}
	var err error
	switch secret := credential.Clean(v.ValueString()); {
	case len(secret) < minSecret || len(secret) > maxSecret:
		err = fmt.Errorf("has %d characters, but must have %d to %d", len(secret), minSecret, maxSecret)
	case strings.ContainsFunc(secret, func(r rune) bool { return r <= ' ' || r > '~' }):
		err = errors.New("must contain only printable ASCII characters, without spaces")
	default:
		return nil
	}
	all.AddAttributeError(path.Root("secret_wo"), "Invalid value", "The secret "+err.Error()+".")
	return all
}

// purpose summarizes what a token is for. Tokens have no names, so this is the only sign that two blocks describe the same one.
func (m *tokenModel) purpose(ctx context.Context) string {
	sorted := func(set types.Set) any {
		v, _ := set.ToTerraformValue(ctx) // can't fail for a set of strings
		return treeOf(v)
	}
	return fmt.Sprint(m.Description.ValueString(), sorted(m.Policies), sorted(m.Roles))
}

// warnOfTokenMove is only a warning, because rotating a token by adding one block and removing another looks the same.
func warnOfTokenMove(all *diag.Diagnostics) {
	all.AddWarning("A token is replaced by an identical one", "This plan deletes an API token and creates another with the same description and permissions. "+
		"Clients that use the old secret stop working, unless the new token has the same secret.\n\n"+
		"If you only renamed or moved the block, add a moved block to keep the token.")
}

// tokenStillManaged is the error for a plan that both keeps and deletes a token.
func tokenStillManaged(accessor string) diag.Diagnostic {
	return diag.NewErrorDiagnostic(fmt.Sprintf("This plan deletes token %s, which another block still manages", accessor),
		"Deleting a token revokes its secret permanently.\n\n"+moveAdvice)
}

// review checks a planned change to a token.
func (r *tokenResource) review(ctx context.Context, req resource.ModifyPlanRequest) (all diag.Diagnostics) {
	var config, state tokenModel
	creates := req.State.Raw.IsNull()
	if !creates {
		all.Append(req.State.Get(ctx, &state)...)
	}
	if req.Plan.Raw.IsNull() {
		return append(all, r.reviewRemoval(ctx, state)...)
	}
	all.Append(req.Config.Get(ctx, &config)...)
	// The secret is sent only for these changes, so it may be a placeholder at other times.
	rotates := !config.SecretVersion.IsNull() && !config.SecretVersion.Equal(state.SecretVersion)
	if creates || rotates {
		all.Append(checkSecret(config.Secret)...)
	}
	if creates {
		all.Append(r.reviewReplacement(ctx, req, config.Secret)...)
	}
	if !creates && r.mesh.plan.keepToken(state.Accessor.ValueString()) {
		all.Append(tokenStillManaged(state.Accessor.ValueString()))
	}
	if creates && r.mesh.plan.createToken(config.purpose(ctx)) {
		warnOfTokenMove(&all)
	}
	if creates || !config.TTL.Equal(state.TTL) {
		all.Append(r.reviewExpiry(ctx, config.TTL)...)
	} else if rotates && !config.SecretVersion.IsUnknown() {
		all.Append(r.reviewRotation(ctx, state.Expires)...)
	}
	if !config.Policies.Equal(state.Policies) {
		all.Append(r.reviewGrants(ctx, client.KindPolicy, config.Policies)...)
	}
	if !config.Roles.Equal(state.Roles) {
		all.Append(r.reviewGrants(ctx, client.KindRole, config.Roles)...)
	}
	return all
}

// reviewReplacement rejects a requested replacement that would give the new token the old one's secret. If the plan
// can't tell, the apply revokes the secret, and then fails to create the token.
func (r *tokenResource) reviewReplacement(ctx context.Context, req resource.ModifyPlanRequest, secret types.String) diag.Diagnostics {
	quoted, all := req.Private.GetKey(ctx, keptKey)

	replaced, err := strconv.Unquote(string(quoted))
	if err != nil || secret.IsUnknown() {
		return all
	}

	if r.mesh.ownerOf(ctx, credential.Clean(secret.ValueString())) == replaced {
		all.AddAttributeError(path.Root("secret_wo"), "The replacement has the same secret as token "+replaced,
			"Replacing a token revokes its secret, so the new token needs a different one. Change secret_wo, and plan again.")
	}

	return all
}

// reviewRemoval checks the planned deletion of a token.
func (r *tokenResource) reviewRemoval(ctx context.Context, state tokenModel) (all diag.Diagnostics) {
	accessor := state.Accessor.ValueString()
	if r.mesh.tokens.written(accessor) {
		return nil // replaced by itself with create_before_destroy, so the deletion is skipped
	}
	r.mesh.advance()
	if r.mesh.plan.removeToken(accessor, state.purpose(ctx)) {
		warnOfTokenMove(&all)
	}
	if r.mesh.plan.keepsToken(accessor) {
		all.Append(tokenStillManaged(accessor))
	}
	if who, err := r.mesh.whoami(ctx); err == nil && who.Token != nil && who.Token.Accessor == accessor && !isReadOnly(who) {
		all.AddError("This plan deletes the provider's own token", fmt.Sprintf("The provider authenticates with token %s, so the rest of the run would fail "+
			"after deleting it. Run Terraform with another token.", accessor))
	}
	return all
}

// reviewGrants warns about access policies and roles that neither exist nor have been planned so far.
func (r *tokenResource) reviewGrants(ctx context.Context, kind client.Kind, names types.Set) (all diag.Diagnostics) {
	if applying, _ := r.mesh.plan.status(); applying {
		return nil
	}
	for _, element := range names.Elements() {
		name, ok := element.(types.String)
		ref := client.Ref{Kind: kind, Parts: []string{name.ValueString()}}
		if !ok || name.ValueString() == "" || r.mesh.plan.kept(ref) {
			continue
		}
		_, err := peek(ctx, r.mesh, func(api *client.Client) (client.Item, error) { return api.Get(ctx, ref) })
		if client.CodeOf(err) == client.CodeNotFound {
			all.AddWarning("The servers would currently reject this change",
				"The apply will fail at this token unless this is resolved first: "+hinted(err, client.CodeNotFound, createFirst).Error())
		}
	}
	return all
}
