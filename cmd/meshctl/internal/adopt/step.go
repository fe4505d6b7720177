package adopt

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/internal/intercept"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/directcall"
)

// A write is a compare-and-set of one resource. A nil spec deletes it, and revision 0 requires that it doesn't exist.
type write struct {
	ref      client.Ref
	spec     json.RawMessage
	revision uint64
	// caller is an intention's source.
	caller catalog.Name
}

// take previews one step and, unless this is a dry run, carries it out.
func (r *runner) take(ctx context.Context, service catalog.Name, from, to catalog.Stage) error {
	if r.mesh.stage(service) != from {
		return changedByOthers(service)
	}

	s, err := r.plan(ctx, service, to)
	if err != nil {
		return err
	}

	writes, err := s.writes()
	if err != nil || len(writes) == 0 {
		r.out.notices(s)
		return err
	}

	if s.backward() {
		r.findRegainedAccess(ctx, s)
	}

	r.report.Steps = append(r.report.Steps, s)
	r.out.preview(s)

	if err := r.refuseIfUnsafe(s); err != nil {
		return err
	}

	needsApproval := len(s.Addresses)+len(s.Intentions)+len(s.Replaced) > 0 || s.changesDialed() || s.changesFloating()
	if needsApproval || s.closing() || r.app.DryRun {
		if _, err := r.validate(ctx, writes); err != nil {
			return err
		}
	}

	if err := r.testPaths(ctx, s); err != nil {
		return err
	}

	if r.app.DryRun {
		r.out.openConnections(s.openConnections(r.mesh))
		r.mesh.adoptions[service] = stored[catalog.Adoption]{Item: s.before.Item, value: s.after}

		return nil
	}

	if needsApproval {
		if err := r.approve(ctx, "Approve these changes?"); err != nil {
			return err
		}
	}
	if err := r.prepare(ctx, s); err != nil {
		return err
	}
	if err := r.apply(ctx, s, writes); err != nil {
		return err
	}

	return r.reload(ctx)
}

func changedByOthers(service catalog.Name) error {
	return cli.Fail(cli.ExitConflict, "stopped: the adoption of %s or its callers changed during this command; repeat it for a new preview", service.Short())
}

// writes returns the step's writes in order. Intentions come first, so that destinations admit callers before they arrive.
func (s *step) writes() ([]write, error) {
	var writes []write

	for _, intention := range s.Intentions {
		key, err := intention.Key()
		if err != nil {
			return nil, err
		}

		spec, err := json.Marshal(intention)
		if err != nil {
			return nil, err
		}

		caller := catalog.Name{Namespace: key.SourceNamespace, Name: key.Source}
		writes = append(writes, write{ref: client.IntentionRef(key), spec: spec, caller: caller})
	}

	if !s.changesAdoption() {
		return writes, nil
	}

	var err error

	adoption := write{ref: refOf(client.KindAdoption, s.Service), revision: s.before.Revision}
	if s.To != "" {
		adoption.spec, err = s.adoptionSpec()
	}

	return append(writes, adoption), err
}

func (r *runner) refuseIfUnsafe(s *step) error {
	if r.force || len(s.Breaks)+len(s.Unknown) == 0 {
		return nil
	}

	s.Outcome = outcomeRefused

	problem := "live callers would break"
	if len(s.Breaks) == 0 {
		problem = "the effect on its callers is unknown"
	}

	var ports []string
	for _, call := range s.Breaks {
		if s.closing() && call.path == directcall.Refused {
			ports = append(ports, r.portArgument(call.DirectCall))
		}
	}

	remedy, command := "resolve that first, or accept the risk with", r.sameCommand(nil)+" --force"
	if len(ports) > 0 {
		remedy, command = "move those clients into the mesh, or keep their ports open with", r.sameCommand(ports)
	}

	return cli.Fail(cli.ExitDenied, "%s stays at %s: %s\n  → %s: %s", s.Service.Short(), s.From, problem, remedy, command)
}

// validate checks all writes and their permissions up front, so that a step doesn't fail halfway.
func (r *runner) validate(ctx context.Context, writes []write) (client.Result, error) {
	ctx = client.WithoutEffect(ctx) // a step has its own plan
	request := client.ApplyRequest{DryRun: true}

	for _, w := range writes {
		if w.spec == nil {
			return r.api.DeleteAll(ctx, client.DeleteRequest{Resources: []client.Ref{w.ref}, DryRun: true})
		}

		request.Resources = append(request.Resources, client.Resource{Kind: w.ref.Kind, Spec: w.spec})
	}

	return r.api.Apply(ctx, request)
}

func (r *runner) approve(ctx context.Context, question string) error {
	if r.yes {
		return nil
	}

	answer, err := r.out.ask(ctx, question)
	if err != nil {
		return err
	}

	if answer != "y" && answer != "yes" {
		return cli.Fail(cli.ExitDenied, "the changes were not approved\n  → answer y, or approve them in advance with: %s --yes", r.sameCommand(nil))
	}

	return nil
}

// commit sends one write. Ctrl-C doesn't abandon a write in flight, so the command can always report the state that it leaves.
func (r *runner) commit(ctx context.Context, w write) (result client.Result, err error) {
	if err := ctx.Err(); err != nil {
		return result, err
	}

	ctx, cancel := context.WithTimeout(client.WithoutEffect(context.WithoutCancel(ctx)), cli.DefaultWait)
	defer cancel()

	err = r.app.Interrupts.Protect(func() error {
		if w.spec == nil {
			result, err = r.api.Delete(ctx, w.ref, w.revision)
		} else {
			result, err = r.api.Put(ctx, w.ref, w.spec, w.revision)
		}

		return err
	})

	return result, err
}

// apply writes a step, waits for it to take effect, and watches it.
func (r *runner) apply(ctx context.Context, s *step, writes []write) error {
	watch, err := r.startWatch(ctx, s)
	if err != nil {
		return err
	}

	var position catalog.Position

	for i, w := range writes {
		if i > 0 && w.ref.Kind == client.KindAdoption {
			if _, err := r.awaitStage(ctx, s.Service, s.From, position); err != nil {
				return err
			}
		}

		result, err := r.commit(ctx, w)
		if err != nil {
			return err
		}

		position = result.Position
		writes[i].revision = position.Revision
		if len(result.Changes) > 0 {
			writes[i].revision = cmp.Or(result.Changes[0].Revision, position.Revision)
		}
	}

	s.Outcome = outcomeStored

	confirmed, waitErr := r.awaitStage(ctx, s.Service, s.To, position)
	if confirmed {
		s.Outcome = outcomeApplied
		r.out.good("%s is %s", s.Service.Short(), stageName(s.To))
	}
	if watch == nil && s.watchable() {
		r.out.noEvidence("No evidence that calls work: this step was not watched")
	}
	if watch == nil || ctx.Err() != nil {
		return cmp.Or(waitErr, ctx.Err())
	}

	// A step that only some hosts have applied can break callers too, so check it once.
	duration := r.watch
	if waitErr != nil {
		duration = 0
	}

	failing, err := watch.run(ctx, duration)
	if len(failing) > 0 {
		return r.rollBack(ctx, s, writes, failing)
	}

	return cmp.Or(waitErr, err)
}

// rollBack undoes a step's writes, which hold the revisions that they created.
func (r *runner) rollBack(ctx context.Context, s *step, writes []write, failing []catalog.Name) error {
	conflict := cli.Fail(cli.ExitConflict, "callers of %s are failing, but the step was not rolled back: someone else has changed it since", s.Service.Short())

	if !s.changesAdoption() {
		current, err := r.api.Get(ctx, s.before.Ref)
		if err != nil || current.Revision != s.before.Revision {
			return cmp.Or(err, conflict)
		}
	}

	var position catalog.Position
	var kept []string

	for _, w := range slices.Backward(writes) {
		switch {
		case w.ref.Kind == client.KindAdoption:
			w.spec = s.before.Spec
		case s.From == catalog.StageRouted && slices.Contains(failing, w.caller):
			w.spec = nil // at this stage, the intention is what routes the caller
		default:
			kept = append(kept, w.ref.Name()) // deleting it would cut connections that work
			continue
		}

		result, err := r.commit(asRollback(ctx, w.revision), w)
		if client.CodeOf(err) == client.CodeConflict || client.CodeOf(err) == client.CodeNotFound {
			return conflict
		}
		if err != nil {
			return fmt.Errorf("callers of %s are failing, and the rollback to %s failed: %w", s.Service.Short(), s.From, err)
		}

		position = result.Position
	}

	if position.Revision == 0 {
		return cli.Fail(cli.ExitDenied, "callers of %s are failing, but this step did not affect them, so it was not rolled back", s.Service.Short())
	}

	s.Outcome = outcomeRolledBack
	if _, err := r.awaitStage(ctx, s.Service, s.From, position); err != nil {
		return fmt.Errorf("rolling back: %w", err)
	}

	if len(kept) > 0 {
		r.out.line("   The approved intentions remain: %s", strings.Join(sortedSet(kept), ", "))
	}

	return cli.Fail(cli.ExitDenied, "rolled back %s to %s, because callers that worked before were failing\n  → fix the cause, then retry: %s",
		s.Service.Short(), s.From, r.sameCommand(nil))
}

// asRollback returns a context whose writes appear in the audit log as the rollback of a revision.
func asRollback(ctx context.Context, revision uint64) context.Context {
	return intercept.With(ctx, func(request *http.Request) (func(), error) {
		request.Header.Set("Mesh-Rollback-Of", strconv.FormatUint(revision, 10))
		return func() {}, nil
	})
}
