package terraform

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/terraform-plugin-framework/diag"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/server/client"
)

// A change is what the plan does to the resources of one block.
type change struct {
	before, after []object
	// creates is set if the block has no prior state.
	creates bool
	// replaces is set if Terraform deletes the old resources and then creates the new ones.
	replaces bool
	// unnamed is set if the new resources' names aren't known until apply. after is then empty.
	unnamed bool
	// deferred is set if the block's list of resources isn't known until apply. after then equals before.
	deferred bool
}

// A review checks one block's change against the rest of the plan and against the mesh, so that a mistake stops the run before anything is
// changed. It reports an error only if the outcome can't depend on a block that hasn't been planned yet, and a warning otherwise.
// See DESIGN.md.
type review struct {
	change
	mesh  *mesh
	found diag.Diagnostics
	// written are the resources that the block creates or updates, and removed are those that it deletes.
	written, removed []object
	// existing are the resources that the block creates and that no other block is known to manage, so it may have to adopt them.
	existing []object
	// inUse is set if the block deletes a namespace or service that has running instances.
	inUse bool
}

// review records a change in the plan and checks it.
func (m *mesh) review(ctx context.Context, kind client.Kind, c change) *review {
	r := &review{change: c, mesh: m}
	m.advance()
	if c.unnamed {
		m.plan.keepUnnamed(kind)
	}
	r.recordKept(ctx)
	r.recordRemoved(ctx)
	if applying, _ := m.plan.status(); applying || r.found.HasError() {
		r.existing, r.written = nil, nil
		return r
	}
	dryRun := client.WithoutEffect(ctx) // it would wait for hosts, with no time limit for the run
	r.checkRemovals(dryRun)
	r.checkWrites(dryRun)
	r.found.Append(m.plannedDifferences(dryRun)...)
	if !r.found.HasError() {
		r.found.Append(r.preview(ctx, kind)...)
	}
	return r
}

func byPath(all []object) map[string]object {
	out := make(map[string]object, len(all))
	for _, o := range all {
		out[o.ref.Path()] = o
	}
	return out
}

func (r *review) recordKept(ctx context.Context) {
	before := byPath(r.before)
	for _, o := range r.after {
		old, had := before[o.ref.Path()]
		written := !had || o.full == nil || o.differs(old)
		was := r.mesh.plan.keep(o, written, r.creates)
		switch {
		case was.removed != nil:
			r.reportMove(ctx, *was.removed)
		case r.creates && was.created != nil && o.differs(*was.created):
			r.found.AddError("Duplicate "+o.String(), fmt.Sprintf("Two resource blocks define %s with different settings. Remove one of them, or correct its name.", o))
		case r.creates && was.kept: // Terraform plans a replacement twice, the second time without prior state
		case written:
			r.written = append(r.written, o)
			if !had && !was.refreshed && o.full != nil {
				r.existing = append(r.existing, o)
			}
		}
	}
}

func (r *review) recordRemoved(ctx context.Context) {
	after := byPath(r.after)
	for _, o := range r.before {
		if _, stays := after[o.ref.Path()]; stays || isDefaultNamespace(o.ref) {
			continue
		}
		if r.mesh.ledger.written(o.ref) {
			continue // with create_before_destroy, the apply plans the old object's deletion, which the ledger then skips
		}
		if r.mesh.plan.remove(o).kept {
			r.reportMove(ctx, o)
			continue
		}
		r.removed = append(r.removed, o)
	}
}

// moveAdvice tells the user how to move a resource between blocks. The provider never learns a block's address.
const moveAdvice = `If you renamed the block, moved it into a module, or changed its count index or for_each key, add a moved block:

  moved {
    from = OLD_ADDRESS
    to   = NEW_ADDRESS
  }

Otherwise, run "terraform state rm OLD_ADDRESS" or add a removed block with destroy = false. The remaining block then adopts the resource.

` + deposedAdvice

// deposedAdvice covers a state with two objects for one resource. To the provider, a deposed object looks like another block.
const deposedAdvice = `If a replacement with create_before_destroy was interrupted, "terraform show" lists a deposed object. ` +
	`Run "terraform state rm ADDRESS" for that block, and apply again. Nothing is deleted from the mesh.`

// keptCredentials is the error for a replacement that revoked nothing, although that may have been its purpose.
func keptCredentials(what, remedy string) diag.Diagnostic {
	return diag.NewErrorDiagnostic("The credentials of "+what+" were not revoked",
		"Terraform created its replacement first, as it does with create_before_destroy, and both are the same resource in the mesh. "+remedy)
}

// reportMove reports a resource that one block deletes and another one manages. Terraform orders the two arbitrarily, and the apply runs in a
// process that can't see the plan, so the only safe place to prevent the deletion is here.
func (r *review) reportMove(ctx context.Context, o object) {
	summary := fmt.Sprintf("This plan deletes %s, which another block still manages", o)
	if loss := r.mesh.lossOf(ctx, o); loss != "" {
		r.found.AddError(summary, loss+"\n\n"+moveAdvice)
		return
	}
	r.found.AddWarning("A resource moves to another block", fmt.Sprintf("Terraform may delete %s before it creates it again. Nothing uses it at the moment.\n\n%s", o, moveAdvice))
}

// checkWrites asks the servers whether they would accept the block's writes.
func (r *review) checkWrites(ctx context.Context) {
	if len(r.written) == 0 || slices.ContainsFunc(r.written, func(o object) bool { return o.spec == nil }) {
		return
	}
	for _, o := range r.written {
		if err := manifest.LimitsOf(string(o.ref.Kind)).Check(o.spec); err != nil {
			r.found.AddError("Invalid "+o.String(), err.Error())
			return
		}
	}
	if !r.mesh.canDryRun(ctx) {
		return
	}
	first := r.written[0]
	notes, err := r.mesh.dryRunWrite(ctx, r.written)
	missing := func(err error) bool {
		return client.CodeOf(err) == client.CodeNotFound || client.CodeOf(err) == client.CodeInvalid && first.ref.Kind.IsTraffic()
	}
	// A failed create or update changes nothing, but a replacement has already deleted the old resource by then.
	fatal := r.replaces && client.CodeOf(err) == client.CodePermission
	if r.replaces && missing(err) {
		fatal = r.mesh.persists(ctx, func() bool {
			notes, err = r.mesh.dryRunWrite(ctx, r.written)
			return missing(err)
		})
	}
	if missing(err) {
		err = hinted(err, client.CodeOf(err), createFirst)
	}
	switch {
	case fatal:
		r.found.Append(failure(fmt.Sprintf("The old resource would be deleted, but %s can't be created", first), err)...)
	case isRejection(err):
		r.found.AddWarning("The servers would currently reject this change", fmt.Sprintf("The apply will fail at %s unless this is resolved first: %v", first, err))
	}
	if len(notes) > 0 { // Terraform shows only the first of several warnings with the same summary
		r.found.AddWarning("The servers warn about this change", strings.Join(notes, "\n"))
	}
}

// isRejection reports whether the servers refused a dry run, as opposed to not evaluating it.
func isRejection(err error) bool {
	return slices.Contains([]client.Code{client.CodeInvalid, client.CodeNotFound, client.CodeConflict, client.CodePermission}, client.CodeOf(err))
}

// dryRunWrite returns the servers' warnings or error for a write. It discounts any that the writes planned so far would resolve.
func (m *mesh) dryRunWrite(ctx context.Context, objects []object) ([]string, error) {
	try := func(all []object) (client.Result, error) {
		request := client.ApplyRequest{DryRun: true}
		for _, o := range all {
			request.Resources = append(request.Resources, client.Resource{Kind: o.ref.Kind, Spec: o.spec})
		}
		result, err := peek(ctx, m, func(api *client.Client) (client.Result, error) { return api.Apply(ctx, request) })
		result.Warnings = m.drift.divert(result)
		return result, err
	}
	alone, err := try(objects)
	if err == nil && len(alone.Warnings) == 0 || client.CodeOf(err) == client.CodePermission {
		return nil, err
	}
	others, ok := m.plan.prerequisites(objects)
	switch {
	case !ok:
		return nil, errNotChecked
	case len(others) == 0:
		return alone.Warnings, err
	}
	together, otherErr := try(append(others, objects...))
	switch {
	case otherErr == nil:
		return slices.DeleteFunc(alone.Warnings, func(text string) bool { return !slices.Contains(together.Warnings, text) }), nil
	case err != nil:
		return nil, otherErr
	default:
		return alone.Warnings, nil // another block is the problem, and reports it
	}
}

// errNotChecked means that a check was skipped. The apply still enforces everything.
var errNotChecked = errors.New("the plan could not be checked against the mesh")

// peek makes one attempt at an optional call during a plan, which must also work before the servers exist.
func peek[T any](ctx context.Context, m *mesh, call func(*client.Client) (T, error)) (T, error) {
	var none T
	if _, offline := m.plan.status(); offline || m.settings.pending || ctx.Err() != nil {
		return none, errNotChecked
	}
	api, err := m.client(nil)
	if err != nil {
		return none, err
	}
	out, err := call(api)
	if code := client.CodeOf(err); code == client.CodeUnreachable || code == client.CodeUnavailable {
		m.plan.goOffline()
	}
	return out, err
}

// whoami returns the identity of the provider's token.
func (m *mesh) whoami(ctx context.Context) (client.Whoami, error) {
	if who := m.who.Load(); who != nil {
		return *who, nil
	}
	who, err := peek(ctx, m, func(api *client.Client) (client.Whoami, error) { return api.Whoami(ctx) })
	if err == nil {
		m.who.Store(&who)
	}
	return who, err
}

// isReadOnly reports whether a token can't write anything, so that it can only be meant for plans.
func isReadOnly(who client.Whoami) bool {
	return !slices.ContainsFunc(who.Rules, func(rule catalog.PolicyRule) bool { return slices.Contains(rule.Verbs, catalog.VerbWrite) })
}

// canDryRun reports whether the servers are reachable and the token can write. A dry run needs the same permissions as the write.
func (m *mesh) canDryRun(ctx context.Context) bool {
	who, err := m.whoami(ctx)
	return err == nil && !isReadOnly(who)
}

// persists repeats a failing check while Terraform plans other blocks, one of which may resolve it. It reports whether the check still fails
// once the plan has gone quiet. If all of Terraform's parallel slots are waiting, it gives way and reports false.
func (m *mesh) persists(ctx context.Context, fails func() bool) bool {
	m.await(1)
	defer m.await(-1)
	for started := time.Now(); fails(); {
		if m.shouldGiveUp(started, dependencyTimeout) {
			return m.quietFor(started) > dependencyTimeout
		}
		if pause(ctx) != nil {
			break
		}
	}
	return false
}
