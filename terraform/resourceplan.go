package terraform

import (
	"context"
	"fmt"
	"maps"
	"reflect"

	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-go/tftypes"

	"github.com/meshd/meshd/server/client"
)

// inUseKey marks, in the private state of a planned deletion, a namespace or service that had instances at plan time.
const inUseKey = "in_use"

// removedKey marks, in the private state of a planned deletion, a node or peer mesh whose block was removed rather than
// replaced.
const removedKey = "removed"

// ModifyPlan plans the configured values, but keeps the prior value wherever the two are equivalent. It then reviews the change.
func (r *kindResource) ModifyPlan(ctx context.Context, req resource.ModifyPlanRequest, resp *resource.ModifyPlanResponse) {
	prior, planned := req.State.Raw, req.Config.Raw
	c := change{creates: prior.IsNull(), before: r.objects(prior)}
	if !req.Plan.Raw.IsNull() {
		if !prior.IsNull() {
			was, is := normalizeBoth(prior, planned, r.normalize)
			planned = pair{prior, planned, was, is}.keep(true)
		}
		resp.Plan.Raw = r.withID(planned)
		if implicit, _ := req.Private.GetKey(ctx, implicitKey); string(implicit) == "true" { // fails only for an invalid key
			resp.Plan.Raw = withUnknownID(planned)
			resp.Diagnostics.AddWarning("The service is not declared", "Only its instances keep this service in the mesh. Terraform will update it to declare it.")
		}
		c.after = r.objects(planned)
		c.unnamed = len(c.after) == 0
		switch {
		case prior.IsNull():
		case !r.plansUpdate(c):
			resp.RequiresReplace = r.renamed(prior, planned)
		case !c.unnamed && !c.before[0].sameRef(c.after[0]):
			resp.Diagnostics.AddError(fmt.Sprintf("Cannot rename %s in place", c.before[0]), fmt.Sprintf(renameAdvice, c.before[0], c.after[0]))
			return
		}
		c.replaces = len(resp.RequiresReplace) > 0
	}
	if r.mesh == nil {
		return
	}
	review := r.mesh.review(ctx, r.form.Kind, c)
	for _, o := range review.existing {
		r.checkAdoption(ctx, review, o)
	}
	resp.Diagnostics.Append(review.found...)
	if review.inUse && req.Plan.Raw.IsNull() {
		resp.Diagnostics.Append(resp.Private.SetKey(ctx, inUseKey, []byte("true"))...)
	}
	if r.holdsCredentials() && req.Plan.Raw.IsNull() && len(c.before) == 1 && !r.mesh.ledger.written(c.before[0].ref) {
		resp.Diagnostics.Append(resp.Private.SetKey(ctx, removedKey, []byte("true"))...)
	}
}

// withUnknownID makes Terraform update a resource whose attributes are unchanged.
func withUnknownID(v tftypes.Value) tftypes.Value {
	fields := maps.Clone(fieldsOf(v))
	fields["id"] = tftypes.NewValue(tftypes.String, tftypes.UnknownValue)
	return tftypes.NewValue(v.Type(), fields)
}

// renamed returns the identifying attributes that may change. Specifying the namespace that a resource already has doesn't rename it.
func (r *kindResource) renamed(prior, planned tftypes.Value) (changed path.Paths) {
	if was, is := r.objects(prior), r.objects(planned); len(was) == 1 && len(is) == 1 && was[0].sameRef(is[0]) {
		return nil
	}

	before, after := fieldsOf(prior), fieldsOf(planned)
	for _, a := range r.identity() {
		if !before[a.Name].Equal(after[a.Name]) {
			changed = append(changed, path.Root(a.Name))
		}
	}
	return changed
}

// holdsCredentials reports whether deleting a resource of this kind revokes a key for good.
func (r *kindResource) holdsCredentials() bool {
	return r.form.Kind == client.KindNode || r.form.Kind == client.KindPeer
}

// renameAdvice explains why the name of a node or peer mesh can't change in an update.
const renameAdvice = `Replacing %s with %s would permanently revoke its key, so the plan must show the replacement. It can't if the name isn't known until apply, or with -refresh=false. The resource was not changed.

If the new name is correct, run Terraform again without -refresh=false. If the name is still unknown in that plan, add -replace=ADDRESS.`

// plansUpdate reports whether a change must be planned as an update, which fails if the name changes.
// An unknown name often turns out to be the same, for example when Terraform defers a data source, and a replacement would revoke the
// resource's key. The apply plans the change again with the name known but without a refresh, and must reach the same decision.
// The provider can't tell that from a plan with -refresh=false.
func (r *kindResource) plansUpdate(c change) bool {
	return r.holdsCredentials() && r.mesh != nil && len(c.before) == 1 && (c.unnamed || !r.mesh.plan.refreshed(c.before[0].ref))
}

// objects returns the resource that a value describes, or nothing if the value is null or its name is unknown.
func (r *kindResource) objects(v tftypes.Value) []object {
	tree, _ := treeOf(v).(map[string]any)
	if o, named := r.object(tree); named {
		return []object{o}
	}
	return nil
}

func (r *kindResource) object(tree map[string]any) (o object, named bool) {
	if tree == nil {
		return o, false
	}
	names := map[string]any{}
	for _, a := range r.identity() {
		if names[a.Name] = tree[a.Name]; tree[a.Name] == any(unknown{}) {
			return o, false
		}
	}
	var err error
	if _, o.ref, err = r.full(names); err != nil {
		return o, false
	}
	tree = maps.Clone(tree)
	delete(tree, "id")
	if !reflect.DeepEqual(known(tree, nil), any(tree)) {
		return o, true
	}
	if spec, err := r.spec(tree); err == nil {
		if full, _, err := r.fullSpec(spec); err == nil {
			o.spec, o.full = spec, full
		}
	}
	return o, true
}

// checkAdoption reports at plan time that a new block would conflict with an existing resource.
func (r *kindResource) checkAdoption(ctx context.Context, review *review, o object) {
	there, err := peek(ctx, r.mesh, func(api *client.Client) (client.Item, error) { return api.Get(ctx, o.ref) })
	if err != nil {
		return
	}
	if err = r.mayAdopt(there, o.full); err == nil {
		return
	}
	// If another block deletes the existing resource, the create succeeds, but the plan is only allowed if that deletion is harmless.
	if r.mesh.lossOf(ctx, object{ref: o.ref, spec: there.Spec}) == "" {
		review.found.AddWarning("The resource already exists", "The apply will fail unless this run deletes it first: "+err.Error())
		return
	}
	review.found.Append(failure("Could not plan to create "+o.String(), err)...)
}
