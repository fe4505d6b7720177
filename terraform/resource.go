package terraform

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/resource/identityschema"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/tfsdk"
	"github.com/hashicorp/terraform-plugin-go/tftypes"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/export/tfshape"
)

// A kindResource is the generic Terraform resource for a writable kind. Its schema and validation
// are derived from the kind's client.Form.
type kindResource struct {
	form       client.Form
	attributes []tfshape.Attribute
	mesh       *mesh
}

func newKindResource(f client.Form) *kindResource {
	return &kindResource{form: f, attributes: tfshape.Of(f)}
}

func (r *kindResource) Metadata(_ context.Context, req resource.MetadataRequest, resp *resource.MetadataResponse) {
	resp.TypeName = req.ProviderTypeName + "_" + string(r.form.Kind)
}

func (r *kindResource) Schema(_ context.Context, _ resource.SchemaRequest, resp *resource.SchemaResponse) {
	kind := string(r.form.Kind)
	resp.Schema = schema.Schema{MarkdownDescription: texts()[kind], Attributes: attributesOf(r.attributes, kind)}
	resp.Schema.Attributes["id"] = schema.StringAttribute{Computed: true, MarkdownDescription: "The ID to use with `terraform import`."}
}

func (r *kindResource) IdentitySchema(_ context.Context, _ resource.IdentitySchemaRequest, resp *resource.IdentitySchemaResponse) {
	resp.IdentitySchema = identityschema.Schema{Attributes: map[string]identityschema.Attribute{}}
	for _, a := range r.identity() {
		resp.IdentitySchema.Attributes[a.Name] = identityschema.StringAttribute{
			RequiredForImport: a.Required, OptionalForImport: !a.Required, Description: texts()[string(r.form.Kind)+"."+a.Name],
		}
	}
}

// identity returns the attributes that name a resource.
func (r *kindResource) identity() []tfshape.Attribute {
	return slices.DeleteFunc(slices.Clone(r.attributes), func(a tfshape.Attribute) bool { return !a.Identity })
}

func (r *kindResource) Configure(_ context.Context, req resource.ConfigureRequest, _ *resource.ConfigureResponse) {
	r.mesh, _ = req.ProviderData.(*mesh) // nil while Terraform validates
}

// ValidateConfig validates a resource as the servers would, without contacting them.
func (r *kindResource) ValidateConfig(_ context.Context, req resource.ValidateConfigRequest, resp *resource.ValidateConfigResponse) {
	tree, _ := treeOf(req.Config.Raw).(map[string]any)
	if req.Config.Raw.IsFullyKnown() {
		resp.Diagnostics.Append(r.check(tree)...)
		return
	}
	resp.Diagnostics.Append(r.checkNames(tree)...)
}

// checkNames validates the known identifying attributes of a resource that has unknown values. Otherwise, Terraform would find an invalid
// name only after deleting the resource that it replaces.
func (r *kindResource) checkNames(tree map[string]any) (all diag.Diagnostics) {
	names := map[string]any{}
	for _, a := range r.identity() {
		if name, ok := tree[a.Name].(string); ok {
			names[a.Name] = name
		} else if tree[a.Name] != nil {
			return nil
		}
	}
	for _, d := range r.check(names) {
		if at, ok := d.(diag.DiagnosticWithPath); ok && names[at.Path().String()] != nil {
			all.Append(d)
		}
	}
	return all
}

func (r *kindResource) check(tree map[string]any) diag.Diagnostics {
	spec, err := r.spec(tree)
	if err == nil {
		err = r.form.Validate(spec)
	}
	return problems(r.attributes, tree, err)
}

// spec returns the spec that tree describes, in canonical spelling. The plan and the state keep the user's spelling.
func (r *kindResource) spec(tree map[string]any) (json.RawMessage, error) {
	written, err := tfshape.Write(r.attributes, tree)
	if err != nil {
		return nil, err
	}
	canonical, _ := manifest.CanonicalJSON(written, r.form.Type)
	return canonical, nil
}

// full returns tree with all defaults filled in, and a reference to the resource, whose name tree must contain.
func (r *kindResource) full(tree map[string]any) (map[string]any, client.Ref, error) {
	spec, err := r.spec(tree)
	if err != nil {
		return nil, client.Ref{}, err
	}
	return r.fullSpec(spec)
}

func (r *kindResource) fullSpec(spec json.RawMessage) (map[string]any, client.Ref, error) {
	full, ref, err := r.form.Full(spec)
	if err != nil {
		return nil, ref, err
	}
	tree, err := tfshape.Read(r.attributes, full)
	return tree, ref, err
}

// normalizeBoth normalizes two values for comparison. Unknown values are assumed not to change, so that everything else still gets its defaults.
func normalizeBoth(prior, next tftypes.Value, full func(map[string]any) (map[string]any, error)) (was, is any) {
	was = treeOf(prior)
	is = known(treeOf(next), was)
	before, _ := was.(map[string]any)
	after, _ := is.(map[string]any)
	x, err := full(before)
	if err != nil {
		return was, is
	}
	y, err := full(after)
	if err != nil {
		return was, is
	}
	return x, y
}

// normalize returns tree in a form for comparison. The name includes the namespace, because it can be written that way:
// "shop/api" must not be kept as a spelling of "api" when the namespace changes.
func (r *kindResource) normalize(tree map[string]any) (map[string]any, error) {
	full, ref, err := r.full(tree)
	if full["name"] != nil {
		full["name"] = ref.Path()
	}
	return full, err
}

// withID fills in the ID, which is unknown as long as the names are.
func (r *kindResource) withID(v tftypes.Value) tftypes.Value {
	fields := fieldsOf(v)
	fields["id"] = tftypes.NewValue(tftypes.String, tftypes.UnknownValue)
	tree := map[string]any{}
	for _, a := range r.identity() {
		if !fields[a.Name].IsKnown() {
			return tftypes.NewValue(v.Type(), fields)
		}
		tree[a.Name] = treeOf(fields[a.Name])
	}
	if full, _, err := r.full(tree); err == nil {
		fields["id"] = tftypes.NewValue(tftypes.String, r.idOf(full))
	}
	return tftypes.NewValue(v.Type(), fields)
}

func (r *kindResource) idOf(full map[string]any) string { return tfshape.ID(r.form, full) }

// parseID returns the attributes that an ID names.
func (r *kindResource) parseID(id string) (map[string]any, error) {
	names := r.identity()
	switch {
	case len(names) == 1:
		return map[string]any{names[0].Name: id}, nil
	case len(r.form.Labels) > 1:
		// A source may have colons, a destination has none.
		if source, destination, ok := strings.CutLast(id, ":"); ok {
			return map[string]any{names[0].Name: source, names[1].Name: destination}, nil
		}
		if parts := strings.Split(id, "/"); len(parts) == 3 {
			return map[string]any{names[0].Name: parts[0] + "/" + parts[1], names[1].Name: parts[0] + "/" + parts[2]}, nil
		}
		return nil, fmt.Errorf("expected %s:%s, such as web:api or batch/reports:api", strings.ToUpper(names[0].Name), strings.ToUpper(names[1].Name))
	default:
		parse := catalog.ParseName
		if r.form.Kind == client.KindExport {
			parse = peers.ParseExportName
		}
		n, err := parse(id)
		if err != nil {
			return nil, fmt.Errorf("expected NAME or NAMESPACE/NAME: %w", err)
		}
		return map[string]any{"namespace": n.Namespace, "name": n.Name}, nil
	}
}

// setIdentity sets the resource identity. Terraform versions before 1.12 don't request it.
func (r *kindResource) setIdentity(ctx context.Context, full map[string]any, set func(context.Context, path.Path, any) diag.Diagnostics) diag.Diagnostics {
	var all diag.Diagnostics
	for _, a := range r.identity() {
		all.Append(set(ctx, path.Root(a.Name), full[a.Name])...)
	}
	return all
}

func (r *kindResource) Create(ctx context.Context, req resource.CreateRequest, resp *resource.CreateResponse) {
	tree, _ := treeOf(req.Plan.Raw).(map[string]any)
	full, ref, err := r.full(tree)
	if err != nil {
		resp.Diagnostics.Append(problems(r.attributes, tree, err)...)
		return
	}
	if resp.Diagnostics.Append(r.add(ctx, ref, tree, full)...); resp.Diagnostics.HasError() {
		return
	}
	resp.State.Raw = r.withID(req.Plan.Raw)
	if resp.Identity != nil {
		resp.Diagnostics.Append(r.setIdentity(ctx, full, resp.Identity.SetAttribute)...)
	}
}

// add creates a resource, waiting for a conflicting one to be deleted in the same run.
func (r *kindResource) add(ctx context.Context, ref client.Ref, tree, full map[string]any) diag.Diagnostics {
	result, err := retryWrite(ctx, r.mesh, client.CodeConflict, conflictTimeout, func() (client.Result, error) {
		held := r.mesh.ledger.hold(ref)
		result, err := r.create(ctx, ref, tree, full)
		held.release(err)
		return result, err
	})
	if err != nil {
		return failure(fmt.Sprintf("Could not create %s %s", r.form.Kind, ref.Name()), hinted(err, client.CodeNotFound, createFirst))
	}
	return r.mesh.writeWarnings(ctx, result)
}

// create writes a new resource. It adopts an existing one if nothing in it would change or be lost, because agents also create services and
// nodes, and an earlier response may have been lost.
func (r *kindResource) create(ctx context.Context, ref client.Ref, tree, full map[string]any) (client.Result, error) {
	spec, err := r.spec(tree)
	if err != nil {
		return client.Result{}, err
	}
	result, err := r.put(ctx, ref, spec, 0)
	if client.CodeOf(err) != client.CodeConflict {
		return result, err
	}
	there, other := ask(ctx, r.mesh, func(api *client.Client) (client.Item, error) { return api.Get(ctx, ref) })
	if other != nil {
		return result, err // the conflict was about something else
	}
	if err := r.mayAdopt(there, full); err != nil {
		return result, err
	}
	return r.put(ctx, ref, spec, there.Revision)
}

// mayAdopt returns an error if writing full over an existing resource would change or drop any of its settings. An implicit service has no
// settings of its own, so it only matters that an unset variable doesn't remove all of its ports.
func (r *kindResource) mayAdopt(there client.Item, full map[string]any) error {
	if _, implicit := implicitStatus(there); implicit && full["ports"] != nil {
		return nil
	}
	if was, _, err := r.fullSpec(there.Spec); err == nil && contains(full, was) {
		return nil
	}
	return &client.Error{
		Code: client.CodeConflict, Message: fmt.Sprintf("%s %s already exists and differs from this configuration: %s", r.form.Kind, there.Ref.Name(), there.Spec),
		Next: fmt.Sprintf("to manage it with Terraform, import it: terraform import ADDRESS '%s'; if you renamed the resource block, add a moved block", r.idOf(full)),
	}
}

// contains reports whether tree includes every value in other.
func contains(tree, other any) bool {
	x, isMap := tree.(map[string]any)
	y, both := other.(map[string]any)
	if !isMap || !both {
		return fmt.Sprint(tree) == fmt.Sprint(other)
	}
	for name, value := range y {
		if !contains(x[name], value) {
			return false
		}
	}
	return true
}

// put writes a spec, retrying while the same run may still create the resources that it refers to.
func (r *kindResource) put(ctx context.Context, ref client.Ref, spec json.RawMessage, revision uint64) (client.Result, error) {
	write := func() (client.Result, error) {
		return ask(ctx, r.mesh, func(api *client.Client) (client.Result, error) { return api.Put(ctx, ref, spec, revision) })
	}
	return retryWrite(ctx, r.mesh, client.CodeNotFound, dependencyTimeout, func() (client.Result, error) {
		if !ref.Kind.IsTraffic() {
			return write()
		}
		// The spec is valid on its own, so an error means that it refers to a subset or service that doesn't exist yet.
		return retryWrite(ctx, r.mesh, client.CodeInvalid, dependencyTimeout, write)
	})
}

// retryWrite retries a write that may depend on other writes in the same run, for as long as those
// make progress. Terraform can't order them, because it doesn't know what the names in a resource refer to.
func retryWrite[T any](ctx context.Context, m *mesh, code client.Code, timeout time.Duration, write func() (T, error)) (T, error) {
	m.plan.startApply()
	m.previews.stop()
	out, err := write()
	if client.CodeOf(err) == code {
		m.await(1)
		defer m.await(-1)
	}
	for begun := time.Now(); client.CodeOf(err) == code && !m.shouldGiveUp(begun, timeout) && pause(ctx) == nil; {
		out, err = write()
	}
	if err == nil {
		m.advance()
	}
	return out, err
}

func (r *kindResource) Read(ctx context.Context, req resource.ReadRequest, resp *resource.ReadResponse) {
	tree, _ := treeOf(req.State.Raw).(map[string]any)
	full, ref, err := r.full(tree)
	if err != nil {
		resp.Diagnostics.Append(failure(fmt.Sprintf("Could not read the %s stored in the Terraform state", r.form.Kind), err)...)
		return
	}
	if resp.Identity != nil {
		resp.Diagnostics.Append(r.setIdentity(ctx, full, resp.Identity.SetAttribute)...)
	}
	r.mesh.plan.refresh(ref)
	if r.mesh.settings.pending {
		return // only the prior state is available
	}
	item, err := ask(ctx, r.mesh, func(api *client.Client) (client.Item, error) { return api.Get(ctx, ref) })
	switch {
	case client.CodeOf(err) == client.CodeNotFound:
		resp.State.RemoveResource(ctx)
		return
	case err != nil:
		resp.Diagnostics.Append(failure(fmt.Sprintf("Could not read %s %s", r.form.Kind, ref.Name()), err)...)
		return
	}
	next, err := r.stored(item.Spec, req.State.Raw.Type())
	if err != nil {
		resp.Diagnostics.Append(failure(fmt.Sprintf("%s %s uses settings that this provider version does not support: upgrade the provider", r.form.Kind, ref.Name()), err)...)
		return
	}
	if r.form.Kind == client.KindService {
		_, implicit := implicitStatus(item)
		resp.Diagnostics.Append(resp.Private.SetKey(ctx, implicitKey, strconv.AppendBool(nil, implicit))...)
	}
	was, is := normalizeBoth(req.State.Raw, next, r.normalize)
	resp.State.Raw = pair{req.State.Raw, next, was, is}.keep(false)
}

// stored returns a spec as a value of the resource's type.
func (r *kindResource) stored(spec json.RawMessage, t tftypes.Type) (tftypes.Value, error) {
	full, _, err := r.fullSpec(spec)
	if err != nil {
		return tftypes.Value{}, err
	}
	tree, err := tfshape.Read(r.attributes, spec)
	if err != nil {
		return tftypes.Value{}, err
	}
	tree["id"] = r.idOf(full)
	return valueOf(t, tree)
}

func (r *kindResource) Update(ctx context.Context, req resource.UpdateRequest, resp *resource.UpdateResponse) {
	tree, _ := treeOf(req.Plan.Raw).(map[string]any)
	full, ref, err := r.full(tree)
	if err != nil {
		resp.Diagnostics.Append(problems(r.attributes, tree, err)...)
		return
	}
	if resp.Diagnostics.Append(r.update(ctx, ref, tree)...); resp.Diagnostics.HasError() {
		return
	}
	resp.Diagnostics.Append(resp.Private.SetKey(ctx, implicitKey, nil)...)
	resp.State.Raw = r.withID(req.Plan.Raw)
	if resp.Identity != nil {
		resp.Diagnostics.Append(r.setIdentity(ctx, full, resp.Identity.SetAttribute)...)
	}
}

func (r *kindResource) update(ctx context.Context, ref client.Ref, tree map[string]any) diag.Diagnostics {
	spec, err := r.spec(tree)
	var result client.Result
	if err == nil {
		// A route that depends on what this update removes may be changed in the same run.
		result, err = retryWrite(ctx, r.mesh, client.CodeConflict, conflictTimeout, func() (client.Result, error) {
			held := r.mesh.ledger.hold(ref)
			result, err := r.put(ctx, ref, spec, client.AnyRevision)
			held.release(err)
			return result, err
		})
	}
	if err != nil {
		return failure(fmt.Sprintf("Could not update %s %s", r.form.Kind, ref.Name()), hinted(err, client.CodeNotFound, createFirst))
	}
	return r.mesh.writeWarnings(ctx, result)
}

func (r *kindResource) Delete(ctx context.Context, req resource.DeleteRequest, resp *resource.DeleteResponse) {
	tree, _ := treeOf(req.State.Raw).(map[string]any)
	full, ref, err := r.full(tree)
	if err != nil {
		resp.Diagnostics.Append(failure(fmt.Sprintf("Could not read the %s stored in the Terraform state", r.form.Kind), err)...)
		return
	}
	inUse, found := req.Private.GetKey(ctx, inUseKey)
	resp.Diagnostics.Append(found...)
	removed, found := req.Private.GetKey(ctx, removedKey)
	resp.Diagnostics.Append(found...)
	o := object{ref: ref, full: full}
	if len(removed) == 0 && r.holdsCredentials() && r.mesh.ledger.written(ref) && r.mesh.lossOf(ctx, o) != "" {
		resp.Diagnostics.Append(keptCredentials(o.String(), "To revoke its key, delete it from the mesh, and apply again."))
		return
	}
	resp.Diagnostics.Append(r.remove(ctx, o, len(inUse) > 0)...)
}

// remove deletes a resource. wasInUse is set if the plan found instances in it, and therefore promised not to fail on its contents.
func (r *kindResource) remove(ctx context.Context, o object, wasInUse bool) diag.Diagnostics {
	if isDefaultNamespace(o.ref) {
		return nil
	}
	// Resources that still use it may be deleted in the same run.
	result, err := retryWrite(ctx, r.mesh, client.CodeConflict, dependencyTimeout, func() (client.Result, error) {
		held := r.mesh.ledger.hold(o.ref)
		defer held.drop()
		if held.written(o.ref) {
			return client.Result{}, nil // another configuration block now manages it
		}
		return ask(ctx, r.mesh, func(api *client.Client) (client.Result, error) {
			result, err := api.Delete(ctx, o.ref, client.AnyRevision)
			if o.ref.Kind == client.KindNamespace && client.CodeOf(err) == client.CodeConflict {
				if result, err := deleteNamespace(ctx, api, []client.Ref{o.ref}, false); err == nil {
					return result, nil
				}
			}
			return result, err
		})
	})
	switch code := client.CodeOf(err); {
	case err == nil || code == client.CodeNotFound:
		_, differences := splitWarnings(result)
		return r.mesh.lastingDifferences(ctx, differences)
	case code == client.CodeConflict && (wasInUse || r.mesh.hasInstances(ctx, o.ref)):
		return r.leave(ctx, o, err)
	default:
		return failure("Could not delete "+o.String(), hinted(err, client.CodeConflict, deleteFirst))
	}
}

// leave gives up a namespace or service that instances still use. Terraform can't stop those, and failing would leave a destroy half done.
func (r *kindResource) leave(ctx context.Context, o object, reason error) (all diag.Diagnostics) {
	if o.ref.Kind == client.KindNamespace && o.full["observe"] != nil {
		// Observe mode allows calls that match no intention, so it must not outlive the configuration.
		if all = r.update(ctx, o.ref, map[string]any{"name": o.full["name"]}); all.HasError() {
			return all
		}
	}
	all.AddWarning("A resource that is in use stays in the mesh", fmt.Sprintf("Terraform no longer manages %s, but could not delete it: %v\n\nTo delete it later, run: %s",
		o, reason, shell.Command("meshctl delete %s %s", string(o.ref.Kind), o.ref.Name())))
	return all
}

// ImportState reads a resource with all defaults filled in, so that a configuration shows no diff whether or not it specifies them.
func (r *kindResource) ImportState(ctx context.Context, req resource.ImportStateRequest, resp *resource.ImportStateResponse) {
	names, err := r.parseID(req.ID)
	if req.ID == "" && req.Identity != nil {
		names, _ = treeOf(req.Identity.Raw).(map[string]any)
		err = nil
	}
	if err != nil {
		resp.Diagnostics.AddError(fmt.Sprintf("Invalid import ID %q for mesh_%s", req.ID, r.form.Kind), err.Error())
		return
	}
	full, ref, err := r.full(names)
	var item client.Item
	if err == nil {
		item, err = ask(ctx, r.mesh, func(api *client.Client) (client.Item, error) { return api.Get(ctx, ref) })
	}
	if err == nil {
		full, _, err = r.fullSpec(item.Spec)
	}
	var value tftypes.Value
	if err == nil {
		full["id"] = r.idOf(full)
		value, err = valueOf(resp.State.Raw.Type(), full)
	}
	if err != nil {
		resp.Diagnostics.Append(failure(fmt.Sprintf("Could not import %s %s", r.form.Kind, ref.Name()), err)...)
		return
	}
	resp.State.Raw = value
	if resp.Identity != nil {
		resp.Diagnostics.Append(r.setIdentity(ctx, full, resp.Identity.SetAttribute)...)
	}
}

// identityOf returns the identity schema of a resource that a single attribute identifies.
func identityOf(name, text string) identityschema.Schema {
	return identityschema.Schema{Attributes: map[string]identityschema.Attribute{name: identityschema.StringAttribute{RequiredForImport: true, Description: text}}}
}

// identify sets a resource's identity to its ID.
func identify(ctx context.Context, to *tfsdk.ResourceIdentity, name string, state tftypes.Value) diag.Diagnostics {
	if to == nil {
		return nil
	}
	return to.SetAttribute(ctx, path.Root(name), treeOf(fieldsOf(state)["id"]))
}
