package terraform

import (
	"context"
	"fmt"
	"time"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/types"
)

// reviewExpiry warns if the provider's own token limits the lifetime of a token that is created or gets a new TTL.
func (r *tokenResource) reviewExpiry(ctx context.Context, value types.String) (all diag.Diagnostics) {
	who, err := r.mesh.whoami(ctx)
	// A plan that is made with a read-only token is applied with another one.
	if err != nil || who.Token == nil || who.Token.Expires == nil || isReadOnly(who) {
		return nil
	}

	limit := *who.Token.Expires
	ttl, _ := ttlOf(value) // already checked by ValidateConfig

	if value.IsNull() {
		all.Append(inheritedExpiry(limit))
	} else if ttl.Std() > time.Until(limit) {
		all.AddAttributeWarning(path.Root("ttl"), "The servers would currently reject this change", fmt.Sprintf(
			"A token cannot outlive its creator, and the provider's token expires at %s. "+
				"Shorten ttl, or apply with a token that lasts longer.", limit.UTC().Format(time.RFC3339)))
	}

	return all
}

func inheritedExpiry(expires time.Time) diag.Diagnostic {
	return diag.NewWarningDiagnostic("The token expires with the provider's token", fmt.Sprintf(
		"This token has no ttl and cannot outlive its creator, so it stops working at %s. "+
			"If it must last longer, set ttl and apply with a token that lasts at least that long.",
		expires.UTC().Format(time.RFC3339)))
}

// revokedElsewhere is the warning for a managed token that was deleted before it expired, possibly because it leaked.
func revokedElsewhere(name string, expires types.String) (all diag.Diagnostics) {
	end, err := time.Parse(time.RFC3339, expires.ValueString())
	if err == nil && time.Now().After(end) {
		return nil
	}

	all.AddWarning(name+" was revoked outside Terraform",
		"While its block is in the configuration, an apply creates a replacement. To keep it revoked, remove the block.")

	return all
}
