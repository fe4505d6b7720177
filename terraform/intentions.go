package terraform

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-go/tftypes"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/export/tfshape"
)

// An intentionsResource is the mesh_intentions resource. It manages all intentions for one destination
// and deletes any that it does not list.
type intentionsResource struct {
	one    *kindResource // an intention
	fields []tfshape.Attribute
	mesh   *mesh
}

func newIntentionsResource() resource.Resource {
	forms := client.Forms()
	i := slices.IndexFunc(forms, func(f client.Form) bool { return f.Kind == client.KindIntention })
	one := newKindResource(forms[i])
	return &intentionsResource{one: one, fields: slices.DeleteFunc(slices.Clone(one.attributes), func(a tfshape.Attribute) bool { return a.Identity })}
}

func (r *intentionsResource) Metadata(_ context.Context, req resource.MetadataRequest, resp *resource.MetadataResponse) {
	resp.TypeName = req.ProviderTypeName + "_intentions"
}

func (r *intentionsResource) Schema(_ context.Context, _ resource.SchemaRequest, resp *resource.SchemaResponse) {
	resp.Schema = schema.Schema{
		MarkdownDescription: "Manages **all** intentions for one destination. Any intention created for that destination outside this resource is reported as drift and deleted. " +
			"Don't use it together with `mesh_intention` for the same destination.",
		Attributes: map[string]schema.Attribute{
			"destination": schema.StringAttribute{Required: true, MarkdownDescription: texts()["intention.destination"]},
			"intentions": schema.MapNestedAttribute{
				Required: true, MarkdownDescription: "The intentions, keyed by source. Sources use the same format as in `mesh_intention`.",
				NestedObject: schema.NestedAttributeObject{Attributes: attributesOf(r.fields, "intention")},
			},
			"id": schema.StringAttribute{Computed: true, MarkdownDescription: "The ID to use with `terraform import`, which is the destination."},
		},
	}
}

func (r *intentionsResource) IdentitySchema(_ context.Context, _ resource.IdentitySchemaRequest, resp *resource.IdentitySchemaResponse) {
	resp.IdentitySchema = identityOf("destination", texts()["intention.destination"])
}

func (r *intentionsResource) Configure(_ context.Context, req resource.ConfigureRequest, _ *resource.ConfigureResponse) {
	r.mesh, _ = req.ProviderData.(*mesh)
	r.one.mesh = r.mesh
}

func bySource(tree map[string]any) map[string]any {
	all, _ := tree["intentions"].(map[string]any)
	return all
}

// intention returns one intention of the resource as a tree of its own.
func (r *intentionsResource) intention(tree map[string]any, source string) map[string]any {
	fields, _ := bySource(tree)[source].(map[string]any)
	out := maps.Clone(fields)
	if out == nil {
		out = map[string]any{}
	}
	out["source"], out["destination"] = source, tree["destination"]
	return out
}

func (r *intentionsResource) ValidateConfig(_ context.Context, req resource.ValidateConfigRequest, resp *resource.ValidateConfigResponse) {
	tree, _ := treeOf(req.Config.Raw).(map[string]any)
	destination, named := tree["destination"].(string)
	if !named {
		return
	}
	if _, err := intentions.ParseKey("*", destination); err != nil {
		resp.Diagnostics.AddAttributeError(path.Root("destination"), "Invalid value", err.Error())
		return
	}
	seen := map[string]string{}
	for _, source := range slices.Sorted(maps.Keys(bySource(tree))) {
		at := path.Root("intentions").AtMapKey(source)
		one := r.intention(tree, source)
		check := r.one.check
		if !fieldsOf(fieldsOf(req.Config.Raw)["intentions"])[source].IsFullyKnown() {
			check = r.one.checkNames
		}
		resp.Diagnostics.Append(located(at, check(one))...)
		if o, ok := r.one.object(one); ok {
			if other, twice := seen[o.ref.Path()]; twice {
				resp.Diagnostics.AddAttributeError(at, "Invalid value", fmt.Sprintf("%q and %q refer to the same source: remove one of them", other, source))
			}
			seen[o.ref.Path()] = source
		}
	}
}

// normalize returns the resource with all defaults filled in. Sources stay as written, because they are the keys for comparison.
func (r *intentionsResource) normalize(tree map[string]any) (map[string]any, error) {
	destination, _ := tree["destination"].(string)
	key, err := intentions.ParseKey("*", destination)
	if err != nil {
		return nil, err
	}
	all := map[string]any{}
	for source := range bySource(tree) {
		full, err := r.one.normalize(r.intention(tree, source))
		if err != nil {
			return nil, err
		}
		delete(full, "source")
		delete(full, "destination")
		all[source] = full
	}
	return map[string]any{"destination": key.DestinationString(), "intentions": all}, nil
}

func (r *intentionsResource) ModifyPlan(ctx context.Context, req resource.ModifyPlanRequest, resp *resource.ModifyPlanResponse) {
	prior, planned := req.State.Raw, req.Config.Raw
	c := change{creates: prior.IsNull(), before: r.objects(prior)}
	if !req.Plan.Raw.IsNull() {
		if !prior.IsNull() {
			was, is := normalizeBoth(prior, planned, r.normalize)
			planned = pair{prior, planned, was, is}.keep(true)
			if c.replaces = !fieldsOf(prior)["destination"].Equal(fieldsOf(planned)["destination"]); c.replaces {
				resp.RequiresReplace = append(resp.RequiresReplace, path.Root("destination"))
			}
		}
		resp.Plan.Raw = withDestination(planned)
		c.after, c.unnamed = r.objects(planned), !fieldsOf(planned)["destination"].IsKnown()
		if !c.replaces && !fieldsOf(planned)["intentions"].IsKnown() {
			c.after, c.deferred = c.before, true // the apply plans it again once it is known
		}
	}
	if r.mesh == nil {
		return
	}
	review := r.mesh.review(ctx, client.KindIntention, c)
	resp.Diagnostics.Append(review.found...)
	if (c.creates || c.replaces) && len(review.written) > 0 && planned.IsFullyKnown() {
		resp.Diagnostics.Append(r.checkTakeOver(ctx, planned, c.after)...)
	}
}

// objects returns the intentions in a value, as far as their names are known.
func (r *intentionsResource) objects(v tftypes.Value) (all []object) {
	tree, _ := treeOf(v).(map[string]any)
	for _, source := range slices.Sorted(maps.Keys(bySource(tree))) {
		o, named := r.one.object(r.intention(tree, source))
		if bySource(tree)[source] == any(unknown{}) {
			o.spec, o.full = nil, nil
		}
		if named {
			all = append(all, o)
		}
	}
	return all
}

// checkTakeOver warns at plan time if the destination has intentions that would stop the resource from being created. Other blocks of the
// same run may delete them.
func (r *intentionsResource) checkTakeOver(ctx context.Context, planned tftypes.Value, objects []object) (all diag.Diagnostics) {
	destination, _ := treeOf(fieldsOf(planned)["destination"]).(string)
	key, invalid := intentions.ParseKey("*", destination)
	if _, err := r.mesh.whoami(ctx); err != nil || invalid != nil {
		return nil
	}
	listed := map[string]map[string]any{}
	for _, o := range objects {
		listed[o.ref.Path()] = o.full
	}
	if err := r.mayTakeOver(ctx, key, listed); client.CodeOf(err) == client.CodeConflict {
		all.AddWarning("The destination already has other intentions", "The apply will fail unless this run deletes them first: "+err.Error())
	}
	return all
}

// withDestination fills in the ID.
func withDestination(v tftypes.Value) tftypes.Value {
	fields := fieldsOf(v)
	fields["id"] = tftypes.NewValue(tftypes.String, tftypes.UnknownValue)
	if destination, ok := treeOf(fields["destination"]).(string); ok {
		if key, err := intentions.ParseKey("*", destination); err == nil {
			fields["id"] = tftypes.NewValue(tftypes.String, key.DestinationString())
		}
	}
	return tftypes.NewValue(v.Type(), fields)
}

// stored returns a destination's existing intentions, by resource path. A list omits what the token may not read, so stored checks that permission
// first.
func (r *intentionsResource) stored(ctx context.Context, key intentions.Key) (map[string]client.Item, error) {
	question := client.CanRequest{Verb: catalog.VerbRead, Kind: string(client.KindIntention), Namespace: key.DestinationNamespace, Name: key.Destination}
	can, err := ask(ctx, r.mesh, func(api *client.Client) (client.Can, error) { return api.Can(ctx, question) })
	if err != nil {
		return nil, err
	}
	if !can.Allowed {
		return nil, fmt.Errorf("the API token cannot read all intentions for %s: %s", key.DestinationString(), can.Text)
	}
	selection := client.Selection{}
	if key.DestinationNamespace != "*" {
		selection.Namespace = key.DestinationNamespace
		if key.Destination != "*" {
			selection.Prefix = key.Destination
		}
	}
	list, err := ask(ctx, r.mesh, func(api *client.Client) (client.List, error) { return api.List(ctx, client.KindIntention, selection) })
	if err != nil {
		return nil, err
	}
	found := map[string]client.Item{}
	for _, item := range list.Items {
		if p := item.Ref.Parts; len(p) > 3 && p[0] == key.DestinationNamespace && p[1] == key.Destination {
			found[item.Ref.Path()] = item
		}
	}
	return found, nil
}

func (r *intentionsResource) Create(ctx context.Context, req resource.CreateRequest, resp *resource.CreateResponse) {
	tree, _ := treeOf(req.Plan.Raw).(map[string]any)
	resp.Diagnostics.Append(r.write(ctx, tree, true)...)
	if !resp.Diagnostics.HasError() {
		resp.State.Raw = withDestination(req.Plan.Raw)
		resp.Diagnostics.Append(identify(ctx, resp.Identity, "destination", resp.State.Raw)...)
	}
}

func (r *intentionsResource) Update(ctx context.Context, req resource.UpdateRequest, resp *resource.UpdateResponse) {
	tree, _ := treeOf(req.Plan.Raw).(map[string]any)
	resp.Diagnostics.Append(r.write(ctx, tree, false)...)
	if !resp.Diagnostics.HasError() {
		resp.State.Raw = withDestination(req.Plan.Raw)
		resp.Diagnostics.Append(identify(ctx, resp.Identity, "destination", resp.State.Raw)...)
	}
}

// write makes the destination's intentions match tree. It writes all of them at once before deleting the others, so that none is missing in
// between.
func (r *intentionsResource) write(ctx context.Context, tree map[string]any, fresh bool) diag.Diagnostics {
	destination, _ := tree["destination"].(string)
	tried := "Could not write the intentions for " + destination
	key, err := intentions.ParseKey("*", destination)
	if err != nil {
		return failure(tried, err)
	}
	request, listed := client.ApplyRequest{}, map[string]map[string]any{}
	var refs []client.Ref
	for _, source := range slices.Sorted(maps.Keys(bySource(tree))) {
		one := r.intention(tree, source)
		spec, err := r.one.spec(one)
		if err != nil {
			return failure(tried, err)
		}
		full, ref, err := r.one.full(one)
		if err != nil {
			return failure(tried, err)
		}
		request.Resources = append(request.Resources, client.Resource{Kind: client.KindIntention, Spec: spec})
		listed[ref.Path()] = full
		refs = append(refs, ref)
	}
	if fresh {
		_, err := retryWrite(ctx, r.mesh, client.CodeConflict, conflictTimeout, func() (struct{}, error) { return struct{}{}, r.mayTakeOver(ctx, key, listed) })
		if err != nil {
			return failure(tried, err)
		}
	}
	var result client.Result
	if len(request.Resources) > 0 {
		held := r.mesh.ledger.hold(refs...)
		result, err = retryWrite(ctx, r.mesh, client.CodeNotFound, dependencyTimeout, func() (client.Result, error) {
			return ask(ctx, r.mesh, func(api *client.Client) (client.Result, error) { return api.Apply(ctx, request) })
		})
		held.release(err)
		if err != nil {
			return failure(tried, hinted(err, client.CodeNotFound, createFirst))
		}
	}
	exposed, err := r.deleteExcept(ctx, key, listed)
	if err != nil {
		return failure(tried, err)
	}
	others, differences := splitWarnings(result)
	return append(warnings(others), r.mesh.lastingDifferences(ctx, append(differences, exposed...))...)
}

// mayTakeOver returns an error if creating the resource would change or delete existing intentions, because no plan has shown that.
func (r *intentionsResource) mayTakeOver(ctx context.Context, key intentions.Key, listed map[string]map[string]any) error {
	found, err := r.stored(ctx, key)
	if err != nil {
		return err
	}
	for _, path := range slices.Sorted(maps.Keys(found)) {
		was, _, err := r.one.fullSpec(found[path].Spec)
		if full, ok := listed[path]; err != nil || !ok || !contains(full, was) {
			return &client.Error{
				Code: client.CodeConflict, Message: fmt.Sprintf("intention %s already exists and is not in this configuration: %s", found[path].Name, found[path].Spec),
				Next: fmt.Sprintf("to see what would change, import the resource first: terraform import ADDRESS '%s'", key.DestinationString()),
			}
		}
	}
	return nil
}

// deleteExcept deletes a destination's intentions, except the listed ones and any that another configuration block now manages.
// It returns the servers' warnings about differences between datacenters.
func (r *intentionsResource) deleteExcept(ctx context.Context, key intentions.Key, listed map[string]map[string]any) ([]string, error) {
	var differences []string
	for {
		found, err := r.stored(ctx, key)
		if err != nil {
			return nil, err
		}
		var others []client.Ref
		for _, path := range slices.Sorted(maps.Keys(found)) {
			if _, ok := listed[path]; !ok {
				others = append(others, found[path].Ref)
			}
		}
		result, done, err := r.deleteAll(ctx, others)
		if done || err != nil {
			return differences, err
		}
		_, created := splitWarnings(result)
		differences = append(differences, created...)
	}
}

// deleteAll makes one attempt, and reports whether none is left.
func (r *intentionsResource) deleteAll(ctx context.Context, refs []client.Ref) (result client.Result, done bool, err error) {
	held := r.mesh.ledger.hold(refs...)
	defer held.drop()
	refs = slices.DeleteFunc(refs, held.written)
	if len(refs) == 0 {
		return result, true, nil
	}
	result, err = ask(ctx, r.mesh, func(api *client.Client) (client.Result, error) {
		return api.DeleteAll(ctx, client.DeleteRequest{Resources: refs})
	})
	// A missing intention was deleted by another client, or by an earlier attempt whose response was lost.
	if client.CodeOf(err) == client.CodeNotFound {
		err = nil
	}
	return result, false, err
}

func (r *intentionsResource) Read(ctx context.Context, req resource.ReadRequest, resp *resource.ReadResponse) {
	resp.Diagnostics.Append(identify(ctx, resp.Identity, "destination", req.State.Raw)...)
	if r.mesh.settings.pending {
		return
	}
	tree, _ := treeOf(req.State.Raw).(map[string]any)
	next, err := r.read(ctx, tree, req.State.Raw.Type(), false)
	if err != nil {
		resp.Diagnostics.Append(failure(fmt.Sprintf("Could not read the intentions for %v", tree["destination"]), err)...)
		return
	}
	was, is := normalizeBoth(req.State.Raw, next, r.normalize)
	resp.State.Raw = pair{req.State.Raw, next, was, is}.keep(false)
	for _, o := range r.objects(resp.State.Raw) {
		r.mesh.plan.refresh(o.ref)
	}
}

// read returns the existing intentions, with the sources and destination spelled as in tree. If full is set, defaults are filled in;
// otherwise, the intentions are as written.
func (r *intentionsResource) read(ctx context.Context, tree map[string]any, t tftypes.Type, full bool) (tftypes.Value, error) {
	destination, _ := tree["destination"].(string)
	key, err := intentions.ParseKey("*", destination)
	if err != nil {
		return tftypes.Value{}, err
	}
	found, err := r.stored(ctx, key)
	if err != nil {
		return tftypes.Value{}, err
	}
	written := map[string]string{}
	for source := range bySource(tree) {
		if _, ref, err := r.one.full(r.intention(tree, source)); err == nil {
			written[ref.Path()] = source
		}
	}
	all := map[string]any{}
	for at, item := range found {
		one, _, err := r.one.fullSpec(item.Spec)
		if err != nil {
			return tftypes.Value{}, fmt.Errorf("intention %s uses settings that this provider version does not support; upgrade the provider: %w", item.Name, err)
		}
		source, _ := one["source"].(string)
		if !full {
			if one, err = tfshape.Read(r.fields, item.Spec); err != nil {
				return tftypes.Value{}, err
			}
		}
		if as, ok := written[at]; ok {
			source = as
		}
		all[source] = one
	}
	return valueOf(t, map[string]any{"destination": destination, "id": key.DestinationString(), "intentions": all})
}

func (r *intentionsResource) Delete(ctx context.Context, req resource.DeleteRequest, resp *resource.DeleteResponse) {
	tree, _ := treeOf(req.State.Raw).(map[string]any)
	destination, _ := tree["destination"].(string)
	key, err := intentions.ParseKey("*", destination)
	var differences []string
	if err == nil {
		differences, err = r.deleteExcept(ctx, key, nil)
	}
	if err != nil {
		resp.Diagnostics.Append(failure("Could not delete the intentions for "+destination, err)...)
		return
	}
	resp.Diagnostics.Append(r.mesh.lastingDifferences(ctx, differences)...)
}

func (r *intentionsResource) ImportState(ctx context.Context, req resource.ImportStateRequest, resp *resource.ImportStateResponse) {
	if req.ID == "" && req.Identity != nil {
		names, _ := treeOf(req.Identity.Raw).(map[string]any)
		req.ID, _ = names["destination"].(string)
	}
	key, err := intentions.ParseKey("*", req.ID)
	if err != nil {
		resp.Diagnostics.AddError(fmt.Sprintf("Invalid import ID %q for mesh_intentions", req.ID), "Specify the destination, such as api or batch/cron: "+err.Error())
		return
	}
	value, err := r.read(ctx, map[string]any{"destination": key.DestinationString()}, resp.State.Raw.Type(), true)
	if err == nil && len(fieldsOf(fieldsOf(value)["intentions"])) == 0 {
		err = errors.New("the destination has no intentions")
	}
	if err != nil {
		resp.Diagnostics.Append(failure("Could not import the intentions for "+req.ID, err)...)
		return
	}
	resp.State.Raw = value
	resp.Diagnostics.Append(identify(ctx, resp.Identity, "destination", value)...)
}
