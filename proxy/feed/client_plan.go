package feed

import (
	"context"
	"log/slog"

	"github.com/meshd/meshd/proxy/internal/delta"
	"github.com/meshd/meshd/proxy/listen"
)

// pendingPlan collects the frames of one plan.
type pendingPlan struct {
	parts delta.Parts
	seq   uint64
}

func (p *pendingPlan) add(frame *Plan) {
	if frame.Whole {
		p.parts = delta.Parts{}
	}

	if frame.Advance {
		p.parts = p.parts.At(frame.Position)
	}

	p.parts = p.parts.With(append(delta.Unpack(frame.Groups), frame.Put...), frame.Drop)
}

// RevisionOnly reports whether the update differs from the previous one in nothing but its revision.
func (u Update) RevisionOnly() bool { return u.Change.Scope == delta.RevisionOnly }

// plan handles a Plan frame.
func (c *Client) plan(ctx context.Context, h Handler, p *Plan) {
	if c.pending == nil || c.pending.seq != p.Seq {
		c.pending = &pendingPlan{parts: c.parts, seq: p.Seq}
		c.sums = p.Sum
	}

	c.pending.add(p)

	if p.More {
		return
	}

	parts, alone := c.pending.parts, c.alone
	c.pending = nil
	c.alone = false

	var res Result

	plan, change, err := delta.Plan{Config: c.config, Parts: c.parts}.Decode(parts)
	if err == nil {
		res, err = c.accept(ctx, h, plan, change)
	}

	c.reportFollowing(err == nil)

	if err != nil {
		c.alone = alone
		c.cfg.Log.LogAttrs(ctx, slog.LevelError, "configuration rejected; keeping the last good configuration",
			slog.String("position", p.Position.String()), slog.Any("error", err))
		c.answer(ctx, Applied{Seq: p.Seq, Refused: err.Error(), RefusedPosition: p.Position})

		return
	}

	// Save first: once --wait has confirmed a deny, a power cut must not undo it.
	if c.now() != Draining { // during a drain, the successor owns the directory
		c.saver.applied(ctx, plan, change)
	}

	c.answer(ctx, Applied{Seq: p.Seq, Closed: res.Closed, Open: res.Open})
}

// accept applies a plan, or returns an error and changes nothing.
func (c *Client) accept(ctx context.Context, h Handler, plan delta.Plan, change delta.Change) (Result, error) {
	if !listen.Passable && c.now() != Draining && c.openMissing(ctx, plan.Config) {
		change.Scope = delta.General
	}

	update := c.update(plan.Config)
	update.Change = change

	res, err := h.Apply(ctx, update)
	if err != nil {
		return Result{}, err
	}

	c.parts, c.config, c.running, c.cached = plan.Parts, plan.Config, true, nil
	c.loadShares()
	c.dropOwnSockets(ctx)

	return res, nil
}
