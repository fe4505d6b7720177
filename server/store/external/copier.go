package external

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/server/store"
)

const (
	// progressInterval is how often a waiting server counts the keys of another server's copy.
	progressInterval = 4 * time.Second
	// stagePollInterval is how often a waiting server checks for the activation. A watch would send it the whole copy.
	stagePollInterval = 100 * time.Millisecond
	// maxStalls is how many counts in a row must show no progress before a takeover. Together, they outlast
	// callTimeout. Unlike a deadline, they don't run out while the store is down or the waiting server is frozen.
	maxStalls = 3
)

// copier is one server's part in copying a restored state to a new generation. The restored generation would reuse
// revisions that agents and API clients have already seen, for different changes. The server that holds the stage
// copies, and the others wait for as long as it makes progress.
type copier struct {
	engine   *Engine
	restored string         // the generation to copy
	source   store.Snapshot // its content as last read; zero on a server that has only waited

	generation string     // the name of this server's copy
	plan       *copyPlan  // nil unless this server holds the stage
	other      stageWatch // the progress of another server's copy
}

// copyPlan is the work that remains on a copy.
type copyPlan struct {
	stage   *stage
	from    store.Position // the source's position that pairs reflects
	pairs   []store.Pair   // what the stage contains once pending is written
	pending []store.Op
}

// stageWatch is what a waiting server has observed of a stage.
type stageWatch struct {
	revision uint64 // of stageKey
	keys     int
	stalls   int
}

// regenerate returns errReplaced once any server has replaced the restored generation. It outlasts store failures,
// except that a starting server gives up with store.ErrDiskFull if the store is full.
func (e *Engine) regenerate(ctx context.Context, restored string) error {
	c := &copier{engine: e, restored: restored, generation: store.NewGeneration()}
	defer c.abandon(ctx)

	backoff := newLoopBackoff(retryPause, maxCostlyPause)
	var logged time.Time

	for ctx.Err() == nil {
		err := c.step(ctx)

		switch {
		case err == nil, ctx.Err() != nil:
			continue
		case errors.Is(err, errReplaced), errors.Is(err, store.ErrDiskFull) && e.replica.Position().IsZero():
			return err
		case errors.Is(err, store.ErrConflict), errors.Is(err, store.ErrStageLost):
			// The next step finds out what the other server did.
		case time.Since(logged) > time.Minute:
			logged = time.Now()
			e.log.WarnContext(ctx, "failed to copy the restored state; retrying", slog.Any("error", err))
		}

		backoff.wait(ctx)
	}

	return ctx.Err()
}

// step takes the next action. It starts from the meta keys, which reveal the outcome of any earlier write.
func (c *copier) step(ctx context.Context) error {
	e := c.engine

	m, err := e.readMeta(ctx)
	if err != nil {
		return err
	}
	if m.position().Generation != c.restored {
		return errReplaced
	}
	if err := e.Full(); err != nil {
		return err
	}

	switch holder := m.text(stageKey); {
	case holder == c.generation:
		return c.advance(ctx, m)
	case c.plan != nil:
		e.log.WarnContext(ctx, "this server's copy of the restored state was discarded")
		c.plan, c.generation = nil, store.NewGeneration()
		return nil
	case holder != "":
		stalled, err := c.stalled(ctx, m)
		if err != nil {
			return err
		}
		if !stalled {
			return c.awaitStageChange(ctx, m)
		}
		if c.source.Position.IsZero() {
			// The other server may still be reading from a slow store. If so, it finishes before this read does.
			return c.readSource(ctx)
		}
		e.log.WarnContext(ctx, "the copy of the restored state has stalled; taking over")
	}

	// If the store rejects the claim, it has probably rejected the other server's writes too.
	c.other = stageWatch{}

	return c.claim(ctx, m)
}

// claim opens the stage for this server, or renews it, unless the stage has changed since m.
func (c *copier) claim(ctx context.Context, m *meta) error {
	w, err := c.engine.openStage(ctx, m, c.generation)
	if err != nil {
		return err
	}
	w.Checks = append(w.Checks, m.unchanged(currentKey(m.position().Generation)))
	w.Ops = append(w.Ops, put(restoredKey, m.position().Generation))

	_, err = c.engine.write(ctx, w)

	return err
}

// stalled counts the keys of another server's copy, and reports whether that server should be replaced.
func (c *copier) stalled(ctx context.Context, m *meta) (bool, error) {
	keys, err := c.engine.count(ctx, pairsPrefix(m.text(stageKey)))
	if err != nil {
		return false, err
	}
	if c.other.revision == 0 {
		c.engine.log.InfoContext(ctx, "waiting for another server to copy the restored state")
	}

	revision := m.pairs[stageKey].ModRevision
	if revision == c.other.revision && keys == c.other.keys {
		c.other.stalls++
	} else {
		c.other = stageWatch{revision: revision, keys: keys}
	}

	return c.other.stalls >= maxStalls, nil
}

// awaitStageChange waits until the stage has changed since m, or progressInterval has passed.
func (c *copier) awaitStageChange(ctx context.Context, m *meta) error {
	started := time.Now()
	for time.Since(started) < progressInterval && retry.Sleep(ctx, stagePollInterval) {
		latest, err := c.engine.readMeta(ctx)
		if err != nil {
			return err
		}
		if latest.pairs[stageKey].ModRevision != m.pairs[stageKey].ModRevision {
			break
		}
	}

	return nil
}

// readSource reads the restored generation.
func (c *copier) readSource(ctx context.Context) error {
	source, _, err := c.engine.readGeneration(ctx, c.engine.view.Load().link, c.restored)
	if err != nil {
		return err
	}
	c.source = source

	return nil
}

// advance continues this server's copy from where it last stopped.
func (c *copier) advance(ctx context.Context, m *meta) error {
	if c.plan == nil {
		c.engine.log.InfoContext(ctx, "copying the restored state")
		c.plan = &copyPlan{}
	}
	c.plan.stage = &stage{engine: c.engine, generation: c.generation, revision: m.pairs[stageKey].ModRevision}

	switch {
	case c.source.Position.IsZero():
		return c.readSource(ctx)
	case len(c.plan.pending) > 0:
		if err := c.plan.flush(ctx); err != nil {
			return err
		}
		return c.activate(ctx)
	case c.plan.from != c.source.Position:
		return c.replan()
	case c.plan.from != m.position():
		return c.reread(ctx, m)
	default:
		return c.activate(ctx)
	}
}

// reread fetches the commits of servers that hadn't noticed the restore yet.
func (c *copier) reread(ctx context.Context, m *meta) error {
	all, _, err := c.engine.readGeneration(ctx, c.engine.view.Load().link, c.restored)
	if err != nil {
		return err
	}

	// Renewing the claim shows progress, and keeps a delayed write of an old value from overwriting the new one.
	if err := c.claim(ctx, m); err != nil {
		return err
	}
	c.source = all

	return nil
}

// replan queues the writes that make the stage match the source.
func (c *copier) replan() error {
	carried := c.source.All()
	if carry := c.engine.config.Carry; carry != nil {
		carried = carry(carried)
	}

	pairs := make([]store.Pair, 0, len(c.source.Pairs))
	for pair, err := range carried {
		if err != nil {
			return err
		}
		pairs = append(pairs, pair)
	}

	c.plan.pending = store.Difference(c.plan.pairs, pairs)
	c.plan.from, c.plan.pairs = c.source.Position, pairs

	return nil
}

// flush writes the pending operations. After an error, the next call resumes with the batch that failed.
func (p *copyPlan) flush(ctx context.Context) error {
	for len(p.pending) > 0 {
		size := min(len(p.pending), store.MaxKeys)
		err := p.stage.Write(ctx, p.pending[:size])
		for size > 1 && errors.Is(err, store.ErrTooLarge) {
			size /= 2
			err = p.stage.Write(ctx, p.pending[:size])
		}
		if err != nil {
			return err
		}
		p.pending = p.pending[size:]
	}

	return nil
}

// activate makes the copy current, and returns errReplaced if that succeeds.
func (c *copier) activate(ctx context.Context) error {
	// A second restore, from a backup taken during this copy, keeps the stage but loses batches.
	keys, err := c.engine.count(ctx, pairsPrefix(c.generation))
	if err != nil {
		return err
	}
	if want := len(c.plan.pairs) + 1; keys != want { // with the fence
		return errors.Join(fmt.Errorf("the copy has %d keys instead of %d", keys, want), c.plan.stage.Discard(ctx))
	}

	if _, err := c.plan.stage.Activate(ctx, c.plan.from); err != nil {
		return err
	}
	c.plan = nil

	return errReplaced
}

// abandon discards an unfinished copy, so that the next server needn't wait for it to stall.
func (c *copier) abandon(ctx context.Context) {
	if c.plan == nil {
		return
	}

	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), leaveTimeout)
	defer cancel()

	// The engine's own calls fail once it is closing.
	l := c.engine.view.Load().link
	_ = c.plan.stage.discard(ctx, l.Count, l.Write) // on failure, the takeover deletes it
}
