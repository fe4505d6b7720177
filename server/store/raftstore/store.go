package raftstore

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/hashicorp/raft"

	"github.com/meshd/meshd/server/store"
)

// enqueueTimeout bounds how long a write waits until Raft accepts it. A write that was not
// accepted was not applied.
const enqueueTimeout = 10 * time.Second

// List implements store.Engine.
func (e *Engine) List(ctx context.Context, prefix string) (store.Snapshot, error) {
	if err := e.awaitReady(ctx); err != nil {
		return store.Snapshot{}, err
	}
	return e.keyspace.List(prefix)
}

// State returns this member's current state. Members at the same position in the same history have equal hashes.
func (e *Engine) State() store.Saved { return e.keyspace.Save() }

// Watch implements store.Engine.
func (e *Engine) Watch(ctx context.Context, prefix string, after store.Position) store.Watcher {
	return &watcher{engine: e, inner: e.keyspace.Watch(ctx, e.closing, prefix, after), life: ctx}
}

// watcher returns nothing until the engine is serving. Before that, the state may be an old snapshot whose log has not been replayed.
type watcher struct {
	engine *Engine
	inner  store.Watcher
	life   context.Context //nolint:containedctx // the lifetime of the watcher, as in Engine.Watch
}

// Next implements store.Watcher.
func (w *watcher) Next(ctx context.Context) (store.Batch, error) {
	select {
	case <-w.engine.ready:
	case <-w.engine.closing:
	case <-w.life.Done():
	case <-ctx.Done():
	}
	return w.inner.Next(ctx) // it checks all of these conditions, and doesn't block after any of them
}

// Commit implements store.Engine. A leader-only transaction is not forwarded.
func (e *Engine) Commit(ctx context.Context, txn store.Txn) (store.Position, error) {
	if err := txn.Validate(); err != nil {
		return store.Position{}, err
	}
	if err := e.awaitReady(ctx); err != nil {
		return store.Position{}, err
	}
	c := command{Kind: commandCommit, Txn: txn}
	if !txn.Leader {
		o, err := e.change(ctx, c)
		return o.position, err
	}
	_, leads, _ := e.current()
	if c.Epoch = e.epoch.Load(); c.Epoch == 0 || leads == nil {
		return store.Position{}, store.ErrNotLeader
	}
	o, err := e.apply(ctx, c.encode())
	return o.position, err
}

// Barrier implements store.Engine.
func (e *Engine) Barrier(ctx context.Context) (store.Position, error) {
	if err := e.awaitReady(ctx); err != nil {
		return store.Position{}, err
	}
	shared := e.barriers.join(e.spawn, func() (store.Position, error) { //nolint:contextcheck // shared by all waiting callers
		ctx, stop := context.WithTimeout(e.life, e.leaderTimeout())
		defer stop()
		return e.barrier(ctx)
	})
	select {
	case <-shared.done:
		if shared.err != nil {
			return store.Position{}, shared.err
		}
		return shared.position, e.awaitRevision(ctx, shared.position.Revision)
	case <-e.closing:
		return store.Position{}, store.ErrClosed
	case <-ctx.Done():
		return store.Position{}, ctx.Err()
	}
}

// notLeading returns the error of a call that only the leader can serve. It names the
// leader if there is one.
func (e *Engine) notLeading(r *raft.Raft) error {
	select {
	case <-e.closing:
		return store.ErrClosed
	default:
	}
	if _, id := r.LeaderWithID(); id != "" && id != raft.ServerID(e.cfg.ID) {
		return fmt.Errorf("%w on this server: the leader is %q", store.ErrNoLeader, id)
	}
	return store.ErrNoLeader
}

// apply commits one encoded command through the log of this member, which must be the leader. It returns the command's error, or one of the
// errors listed for store.Engine.Commit. It retains data.
func (e *Engine) apply(ctx context.Context, data []byte) (outcome, error) {
	return e.applyFor(ctx, data, false)
}

// applyFor is like apply, for a command that a follower may have forwarded.
func (e *Engine) applyFor(ctx context.Context, data []byte, forwarded bool) (outcome, error) {
	r, leads, _ := e.current()
	if leads == nil {
		return outcome{}, e.notLeading(r)
	}
	if err := e.writes.Stalled(); err != nil {
		return outcome{}, fmt.Errorf("%w available to this server: %w", store.ErrNoLeader, err)
	}
	// Leadership changes need little space and are always accepted.
	if kind := commandKind(data[0]); kind != commandClaim && kind != commandResign && kind != commandMark {
		if err := e.disk.CheckRoom(); err != nil {
			return outcome{}, err
		}
	}
	p := &proposal{data: data, forwarded: forwarded, done: make(chan struct{})}
	if !e.propose(r, p) {
		return outcome{}, store.ErrClosed
	}
	select {
	case <-p.done:
		if p.err != nil {
			return outcome{}, e.translate(r, p.err)
		}
		return p.outcome, p.outcome.err
	case <-e.closing:
		return outcome{}, fmt.Errorf("%w: %w", store.ErrUnknownOutcome, store.ErrClosed)
	case <-ctx.Done():
		return outcome{}, fmt.Errorf("%w: %w", store.ErrUnknownOutcome, ctx.Err())
	}
}

// translate maps an error from raft.Apply to a store.Engine error. The outcome is unknown unless Raft guarantees that nothing was applied: an
// entry whose write failed may be on disk, and an uncommitted entry may still reach a quorum later.
func (e *Engine) translate(r *raft.Raft, err error) error {
	switch {
	case errors.Is(err, raft.ErrNotLeader), errors.Is(err, raft.ErrLeadershipTransferInProgress):
		return e.notLeading(r)
	case errors.Is(err, store.ErrDiskFull):
		return err // refused before anything was written
	case errors.Is(err, raft.ErrEnqueueTimeout):
		return fmt.Errorf("%w is accepting writes: timed out after %v", store.ErrNoLeader, enqueueTimeout)
	case errors.Is(err, raft.ErrRaftShutdown):
		return fmt.Errorf("%w: %w", store.ErrUnknownOutcome, store.ErrClosed)
	default:
		return fmt.Errorf("%w: %w", store.ErrUnknownOutcome, err)
	}
}

// Stage implements store.Engine.
func (e *Engine) Stage(ctx context.Context) (store.Stage, error) {
	s := &stage{engine: e, generation: store.NewGeneration()}
	if _, err := e.change(ctx, command{Kind: commandOpenStage, Generation: s.generation}); err != nil {
		return nil, err
	}
	return s, nil
}

type stage struct {
	engine     *Engine
	generation string
}

// Generation implements store.Stage.
func (s *stage) Generation() string { return s.generation }

// Write implements store.Stage.
func (s *stage) Write(ctx context.Context, ops []store.Op) error {
	txn := store.Txn{Ops: ops}
	if err := txn.Validate(); err != nil {
		return err
	}
	_, err := s.engine.change(ctx, command{Kind: commandWriteStage, Generation: s.generation, Txn: txn})
	return err
}

// Activate implements store.Stage.
func (s *stage) Activate(ctx context.Context, from store.Position) (store.Position, error) {
	o, err := s.engine.change(ctx, command{Kind: commandActivate, Generation: s.generation, From: from})
	return o.position, err
}

// Discard implements store.Stage.
func (s *stage) Discard(ctx context.Context) error {
	_, err := s.engine.change(ctx, command{Kind: commandDropStage, Generation: s.generation})
	return err
}
