package api

import (
	"context"
	"errors"
	"log/slog"
	"runtime/debug"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/fair"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/apierr"
	"github.com/meshd/meshd/server/internal/discovery"
	"github.com/meshd/meshd/server/internal/impact"
	"github.com/meshd/meshd/server/internal/resource"
	"github.com/meshd/meshd/server/state"
)

// maxPreviews limits the concurrent requests for a preview, which any reader can make.
const maxPreviews = 16

// An effectBudget limits the time for querying hosts, and for the whole analysis.
type effectBudget struct{ hosts, total time.Duration }

// budgetFor returns the budget of a dry run or of a real write, whose response must stay prompt.
func budgetFor(dry bool) effectBudget {
	if dry {
		return effectBudget{hosts: 3 * time.Second, total: 5 * time.Second}
	}

	return effectBudget{hosts: time.Second, total: 1500 * time.Millisecond}
}

// wantsEffect reports whether the response to a write should include its effect.
func wantsEffect(c *call, dry bool) bool {
	choice := c.Header.Get(client.EffectHeader)

	return choice == client.EffectInclude || dry && choice != client.EffectSkip
}

// transact runs fn as a transaction on behalf of the caller: see resource.Registry.Transact. It adds the effect if the caller wants it.
func (a *API) transact(c *call, note string, dry bool, fn func(*resource.Transaction) error) (client.Result, error) {
	query := c.URL.Query()
	if query.Has("digest") && query.Get("digest") == "" { // an unset variable would make the write unconditional
		return client.Result{}, apierr.BadField("digest", "must be the digest of a dry run")
	}

	fn = resource.Reviewed(query.Get("digest"), fn)
	options := resource.Options{Note: note, DryRun: dry}

	dry = dry || state.IsDryRun(c.Context())
	if !wantsEffect(c, dry) {
		return a.resources.Transact(c.Context(), c.caller(), options, fn)
	}

	// The analysis starts before the commit, to have a chance of counting the sessions that the change is about to close. Nothing waits
	// for it until afterward.
	var effect *pendingEffect
	defer func() { effect.cancel() }()

	options.Drafted = func(draft state.Draft) {
		effect.cancel() // of an earlier attempt
		effect = a.startEffect(c, draft, budgetFor(dry))
	}

	result, err := a.resources.Transact(c.Context(), c.caller(), options, fn)
	if err == nil {
		result.Effect = new(effect.wait())
	}

	return result, err
}

// A pendingEffect is an analysis that runs in the background.
type pendingEffect struct {
	result   chan client.Effect
	stop     context.CancelFunc
	deadline time.Time
}

func (a *API) startEffect(c *call, draft state.Draft, budget effectBudget) *pendingEffect {
	ctx, stop := context.WithTimeout(c.Context(), budget.total)

	// The grace period lets an analysis that was cut short return what it has.
	pending := &pendingEffect{result: make(chan client.Effect, 1), stop: stop, deadline: time.Now().Add(budget.total + budget.total/10)}

	reader := *c // the analysis may outlive the handler
	request := impact.Request{
		Draft: draft, TrustDomain: a.cfg.Info.TrustDomain, Now: a.cfg.Now(), Who: c.who, Flows: a.cfg.Flows, HostWait: budget.hosts,
		Discover: func(ctx context.Context) (client.Discovery, error) {
			reader.Request = reader.WithContext(ctx)
			return discoverer{a}.view(&reader, discovery.Query{}, discoveryReader(&reader)) //nolint:contextcheck // reader carries ctx
		},
	}

	go func() {
		defer func() {
			if cause := recover(); cause != nil { // a bug in an advisory check must not take down a server in the middle of a deny
				a.cfg.Log.ErrorContext(ctx, "cannot compute the effect of a change", slog.Any("error", cause), slog.String("stack", string(debug.Stack())))
				pending.result <- missingEffect("an internal error occurred")
			}
		}()

		pending.result <- impact.Analyze(ctx, request)
	}()

	return pending
}

func (p *pendingEffect) cancel() {
	if p != nil {
		p.stop()
	}
}

func (p *pendingEffect) wait() client.Effect {
	if len(p.result) > 0 { // a slow commit may have used up the time
		return <-p.result
	}

	select {
	case effect := <-p.result:
		return effect
	case <-time.After(time.Until(p.deadline)):
		return missingEffect("it took too long")
	}
}

func missingEffect(why string) client.Effect {
	return client.Effect{Incomplete: []string{"no preview of this change's effect on live calls: " + why}}
}

// preview returns the effect of a change to any caller who may read its resources.
func (a *API) preview(c *call) (any, error) {
	leave, err := a.previews.Enter(c.Context(), fair.OwnerOf(c.Context()).Group)
	if err != nil {
		return nil, memoryError(err)
	}
	defer leave()

	req, err := verbatimBody[client.PreviewRequest](c, "preview request")
	if err != nil {
		return nil, err
	}

	draft, err := a.draftPreview(c, req)
	if err != nil && apierr.From(err).Code == client.CodeNotFound { // to a client, that would mean that this route doesn't exist
		err = &client.Error{Code: client.CodeInvalid, Message: "the servers would reject this change: " + apierr.From(err).Message}
	}
	if err != nil {
		return nil, err
	}

	effect := a.startEffect(c, draft, budgetFor(true))
	defer effect.cancel()

	return effect.wait(), nil
}

// A previewStep is the part of a preview's transaction that some fields of its request describe.
type previewStep func(*resource.Transaction) error

// draftPreview validates and authorizes a request, and returns the writes that it describes.
func (a *API) draftPreview(c *call, req client.PreviewRequest) (state.Draft, error) {
	var steps []previewStep

	for _, decode := range []func(*call, client.PreviewRequest) (previewStep, error){
		a.previewedWrites, a.previewedDrain, a.previewedUndo, a.previewedRollout,
	} {
		step, err := decode(c, req)
		if err != nil {
			return state.Draft{}, err
		}

		steps = append(steps, step)
	}

	return a.draft(c, func(t *resource.Transaction) error {
		for _, step := range steps {
			if err := step(t); err != nil {
				return err
			}
		}

		return nil
	})
}

func noStep(*resource.Transaction) error { return nil }

func (a *API) previewedDrain(c *call, req client.PreviewRequest) (previewStep, error) {
	if req.Drain == nil {
		return noStep, nil
	}
	if err := a.checkTarget(c, "drain.ref", req.Drain.Ref, client.KindNode, client.KindInstance); err != nil {
		return nil, err
	}

	drain, err := a.startDrain(c, req.Drain.Request)

	return func(t *resource.Transaction) error {
		_, drainErr := drain(t, drainKeyOf(req.Drain.Ref))
		return drainErr
	}, err
}

func (a *API) previewedUndo(c *call, req client.PreviewRequest) (previewStep, error) {
	undo := req.Undo
	if undo == nil {
		return noStep, nil
	}
	if undo.Kind != client.KindIntention && undo.Kind != client.KindRoute {
		return nil, apierr.BadField("undo.kind", "%q must be intention or route", undo.Kind)
	}

	s, err := a.cfg.State.Fresh(c.Context())
	if err == nil {
		err = a.resources.AuthorizeRevision(s, c.caller(), undo.Kind, undo.Request.Revision)
	}

	return func(t *resource.Transaction) error { return t.Undo(undo.Kind, undo.Request) }, err
}

func (a *API) previewedRollout(c *call, req client.PreviewRequest) (previewStep, error) {
	steer := req.Rollout
	if steer == nil {
		return noStep, nil
	}

	actions := []client.RolloutAction{client.RolloutPause, client.RolloutResume, client.RolloutPromote, client.RolloutUndo}
	if !slices.Contains(actions, steer.Action) {
		return nil, apierr.BadField("rollout.action", "%q must be one of %v", steer.Action, actions)
	}
	if err := a.checkTarget(c, "rollout.ref", steer.Ref, client.KindRollout); err != nil {
		return nil, err
	}

	service := catalog.Name{Namespace: steer.Ref.Parts[0], Name: steer.Ref.Parts[1]}

	return func(t *resource.Transaction) error { return t.SteerRollout(service, steer.Action, steer.Request) }, nil
}

// checkTarget checks that ref names an existing resource of one of the kinds, and that the caller may read it.
func (a *API) checkTarget(c *call, field string, ref client.Ref, kinds ...client.Kind) error {
	if !slices.Contains(kinds, ref.Kind) {
		return apierr.BadField(field+".kind", "%q must be one of %v", ref.Kind, kinds)
	}

	k := a.collection(ref.Kind)

	what, err := k.ScopeOf(ref)
	if err != nil {
		return apierr.BadField(field, "%v", flatten(err))
	}
	if err := c.authorize(acl.Read, resource.ACLResource(ref.Kind), what); err != nil {
		return err
	}

	s, err := a.cfg.State.Fresh(c.Context())
	if err != nil {
		return err
	}

	item, err := k.Get(s, ref)
	if err == nil && item == nil {
		err = resource.Missing(c.caller(), k, s, ref)
	}

	return err
}

func (a *API) previewedWrites(c *call, req client.PreviewRequest) (previewStep, error) {
	apply := client.ApplyRequest{Resources: req.Resources, Set: req.Set, Prune: req.Prune && req.Set != "", PruneConnected: true}

	resources, err := a.decodeApply(c, acl.Read, apply)
	if err != nil {
		return nil, err
	}

	if len(req.Delete) > 0 {
		if err := a.checkDelete(c, acl.Read, client.DeleteRequest{Resources: req.Delete}); err != nil {
			return nil, err
		}
	}

	written := map[string]bool{}
	for _, r := range resources {
		written[r.Ref().Path()] = true
	}

	return func(t *resource.Transaction) error {
		if err := t.Apply(apply, resources, a.cfg.Now().UTC()); err != nil {
			return err
		}

		deleted := slices.DeleteFunc(slices.Clone(req.Delete), func(ref client.Ref) bool {
			item, err := a.collection(ref.Kind).Get(t.Tx().Snapshot(), ref)
			return written[ref.Path()] || err == nil && item == nil
		})

		return t.DeleteAll(client.DeleteRequest{Resources: deleted, Prune: req.Prune, PruneConnected: true})
	}, nil
}

// draft returns the writes of a change that the caller needn't be allowed to make.
func (a *API) draft(c *call, change func(*resource.Transaction) error) (draft state.Draft, err error) {
	ctx := state.WithDryRun(c.Context())
	options := resource.Options{DryRun: true, Drafted: func(d state.Draft) { draft = d }}

	_, err = a.resources.Transact(ctx, c.caller(), options, change)
	if errors.Is(err, acl.ErrDenied) {
		// An administrator's errors can name anything, so they aren't passed on.
		if _, err = a.resources.Transact(ctx, resource.Caller{Who: acl.Identity{Subject: acl.Local}}, options, change); err != nil {
			err = &client.Error{Code: client.CodeInvalid, Message: "the servers would reject this change, but only a token that may make it can see why"}
		}
	}

	return draft, err
}
