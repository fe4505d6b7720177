package external

import (
	"context"
	"errors"
	"fmt"

	"github.com/meshd/meshd/server/store"
)

// maxAttempts limits the attempts at a write whose checks fail in the store but pass immediately afterward.
const maxAttempts = 16

// Commit implements store.Engine. The store reports only that some check failed; the replica identifies the check once it has caught up.
func (e *Engine) Commit(ctx context.Context, txn store.Txn) (store.Position, error) {
	if err := txn.Validate(); err != nil {
		return store.Position{}, err
	}
	if err := e.ended(ctx); err != nil {
		return store.Position{}, err
	}
	claim := e.claim.Load()
	if txn.Leader && claim == 0 {
		return store.Position{}, store.ErrNotLeader
	}
	m := e.view.Load().meta
	backoff := conflictBackoff()
	for range maxAttempts {
		at, err := e.send(ctx, txn, m, claim)
		if !errors.Is(err, store.ErrConflict) {
			return at, err
		}
		if m, err = e.sync(ctx); err != nil {
			return store.Position{}, err
		}
		if txn.Leader && m.pairs[leaderKey].ModRevision != claim {
			return store.Position{}, store.ErrNotLeader
		}
		at, err = e.replica.Commit(store.Txn{Generation: txn.Generation, Checks: txn.Checks}, 0)
		if err != nil || len(txn.Ops) == 0 {
			return at, err
		}
		backoff.Wait(ctx)
	}
	return store.Position{}, unavailable("%s rejected a write whose preconditions should hold: if another client has modified the cluster's keys, save a snapshot and restore it", e.config.Kind)
}

// send makes one attempt. After store.ErrConflict, the caller must check again against a newer replica.
func (e *Engine) send(ctx context.Context, txn store.Txn, m *meta, claim uint64) (store.Position, error) {
	before := e.replica.Position()
	current, known := m.pairs[currentKey(before.Generation)]
	if !known || len(txn.Ops) == 0 || txn.Generation != "" && txn.Generation != before.Generation {
		return store.Position{}, store.ErrConflict
	}
	if e.rolledBack(before, before) {
		return store.Position{}, unavailable("%s: %w", e.config.Kind, errRolledBack)
	}
	if err := e.Full(); err != nil {
		return store.Position{}, err // a rejection by the store itself would leave the outcome unknown
	}
	revision, err := e.write(ctx, translate(txn, before.Generation, current.ModRevision, claim))
	if err != nil {
		return store.Position{}, err
	}
	at := store.Position{Generation: before.Generation, Revision: revision}
	before.Revision++ // a write that doesn't advance the revision means that the store was rolled back
	if err := e.reach(ctx, before, at); err != nil && !errors.Is(err, errReplaced) {
		return store.Position{}, notYetVisible(err)
	}
	return at, nil
}

// notYetVisible returns the error for a committed write that List doesn't show yet.
func notYetVisible(cause error) error {
	return fmt.Errorf("%w: the write is committed but not yet visible on this server: %w", store.ErrUnknownOutcome, cause)
}

// translate returns the write for txn. current and claim are the revisions of currentKey and leaderKey.
func translate(txn store.Txn, generation string, current, claim uint64) Write {
	w := Write{
		Checks: []store.Check{{Key: currentKey(generation), ModRevision: current}},
		Ops:    append(under(generation, txn.Ops), put(HeadKey, generation)),
	}
	if txn.Leader {
		w.Checks = append(w.Checks, store.Check{Key: leaderKey, ModRevision: claim})
	}
	for _, c := range txn.Checks {
		w.Checks = append(w.Checks, store.Check{Key: pairsPrefix(generation) + c.Key, ModRevision: c.ModRevision})
	}
	return w
}

func under(generation string, ops []store.Op) []store.Op {
	out := make([]store.Op, 0, len(ops)+1)
	for _, op := range ops {
		if op.Key = pairsPrefix(generation) + op.Key; op.Delete {
			op.Value = nil
		}
		out = append(out, op)
	}
	return out
}

// change sends the write that plan derives from the meta keys, and retries if they change in the meantime.
func (e *Engine) change(ctx context.Context, plan func(*meta) (Write, error)) (uint64, error) {
	backoff := conflictBackoff()
	for range maxAttempts {
		m, err := e.readMeta(ctx)
		if err != nil {
			return 0, err
		}
		w, err := plan(m)
		if err != nil {
			return 0, err
		}
		if revision, err := e.write(ctx, w); !errors.Is(err, store.ErrConflict) {
			return revision, err
		}
		backoff.Wait(ctx)
	}
	return 0, unavailable("other servers are concurrently replacing the state in %s", e.config.Kind)
}

// Stage implements store.Engine.
func (e *Engine) Stage(ctx context.Context) (store.Stage, error) {
	generation := store.NewGeneration()
	revision, err := e.change(ctx, func(m *meta) (Write, error) { return e.openStage(ctx, m, generation) })
	if err != nil {
		return nil, err
	}
	return followedStage{&stage{engine: e, generation: generation, revision: revision}, e}, nil
}

// followedStage is a stage whose activation returns once the replica has it.
type followedStage struct {
	store.Stage

	engine *Engine
}

// Activate implements store.Stage.
func (s followedStage) Activate(ctx context.Context, from store.Position) (store.Position, error) {
	at, err := s.Stage.Activate(ctx, from)
	if err != nil {
		return at, err
	}
	if _, err := s.engine.sync(ctx); err != nil {
		return store.Position{}, notYetVisible(err)
	}
	return at, nil
}

// openStage returns the write that gives the stage to a generation, and deletes any other generation's staged keys.
func (e *Engine) openStage(ctx context.Context, m *meta, generation string) (w Write, err error) {
	if left := m.text(stageKey); left != "" && left != generation {
		if w, err = e.retirement(ctx, left, e.count); err != nil {
			return Write{}, err
		}
	}
	w.Checks = []store.Check{m.unchanged(stageKey)}
	w.Ops = append(w.Ops, put(stageKey, generation), put(fenceKey(generation), ""))
	return w, nil
}

// stage is a store.Stage that works without the replica.
type stage struct {
	engine     *Engine
	generation string
	revision   uint64 // of the write that opened it
}

// stillOpen returns the checks that fail once the stage is lost.
func (s *stage) stillOpen() []store.Check {
	return []store.Check{{Key: stageKey, ModRevision: s.revision}, {Key: fenceKey(s.generation), ModRevision: s.revision}}
}

// closing extends a write that removes the stage's keys, so that it also closes the stage.
func (s *stage) closing(w Write) Write {
	w.Checks = s.stillOpen()
	w.Ops = append(w.Ops, store.Op{Key: stageKey, Delete: true})
	return w
}

// Generation implements store.Stage.
func (s *stage) Generation() string { return s.generation }

// Write implements store.Stage.
func (s *stage) Write(ctx context.Context, ops []store.Op) error {
	if err := (store.Txn{Ops: ops}).Validate(); err != nil {
		return err
	}
	_, err := s.engine.write(ctx, Write{Checks: s.stillOpen(), Ops: under(s.generation, ops)})
	if errors.Is(err, store.ErrConflict) {
		return store.ErrStageLost
	}
	return err
}

// Activate implements store.Stage.
func (s *stage) Activate(ctx context.Context, from store.Position) (store.Position, error) {
	revision, err := s.engine.change(ctx, func(m *meta) (Write, error) {
		at := m.position()
		switch {
		case m.text(stageKey) != s.generation:
			return Write{}, store.ErrStageLost
		case from.Generation != "" && from.Generation != at.Generation, from.Revision != 0 && from.Revision != at.Revision:
			return Write{}, &store.ConflictError{Want: from.Revision, Have: at.Revision, Position: at}
		}
		w, err := s.engine.retirement(ctx, at.Generation, s.engine.count)
		if err != nil {
			return Write{}, err
		}
		w.Checks = append(s.stillOpen(), m.unchanged(currentKey(at.Generation)))
		w.Ops = append(w.Ops,
			store.Op{Key: stageKey, Delete: true},
			store.Op{Key: fenceKey(s.generation), Delete: true},
			store.Op{Key: restoredKey, Delete: true},
			store.Op{Key: currentKey(at.Generation), Delete: true},
			put(currentKey(s.generation), ""),
			put(HeadKey, s.generation),
		)
		if from.Revision != 0 {
			w.Checks = append(w.Checks, m.unchanged(HeadKey))
		}
		return w, nil
	})
	if err != nil {
		return store.Position{}, err
	}
	return store.Position{Generation: s.generation, Revision: revision}, nil
}

// Discard implements store.Stage.
func (s *stage) Discard(ctx context.Context) error {
	return s.discard(ctx, s.engine.count, s.engine.write)
}

func (s *stage) discard(ctx context.Context, count countFunc, write writeFunc) error {
	w, err := s.engine.retirement(ctx, s.generation, count)
	if err != nil {
		return err
	}
	_, err = write(ctx, s.closing(w))
	if errors.Is(err, store.ErrDiskFull) && w.Drop == "" { // a full etcd rejects the marker, but accepts deletions
		_, err = write(ctx, s.closing(Write{Drop: pairsPrefix(s.generation)}))
	}
	if errors.Is(err, store.ErrConflict) {
		return nil
	}
	return err
}
