package state

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/server/store"
)

var (
	// ErrFeatureLevel is wrapped when a write uses a feature that some member of the cluster might not support.
	ErrFeatureLevel = errors.New("the cluster's feature level is too low")
	// ErrRevision is wrapped when a record is not at the revision that its writer
	// expected (Table.Expect).
	ErrRevision = errors.New("record has changed")
	// ErrContention is wrapped when every attempt of a transaction conflicted with another writer. It is safe to retry.
	ErrContention = errors.New("too many concurrent writers")
)

// Retries of Update: waits are random in [0, firstBackoff·2ⁿ), at most maxBackoff
// (exponential backoff with full jitter).
const (
	maxAttempts  = 24
	firstBackoff = time.Millisecond
	maxBackoff   = 100 * time.Millisecond
	// unknownWait is the timeout for checking the result of a commit whose outcome the engine couldn't determine.
	unknownWait = 2 * time.Second
)

// State is a typed, in-memory view of a store, which it watches and writes to. It is safe for concurrent use. It loads nothing
// until Run is called.
type State struct {
	engine   store.Engine
	log      *slog.Logger
	current  atomic.Pointer[Snapshot]
	ready    chan struct{}
	editing  chan struct{} // serializes writers that conflicted on a history
	claiming chan struct{} // the same for claims on a quota

	mu      sync.Mutex // guards what follows; held while a snapshot is published
	history history
	past    map[string]bool // generations that were replaced
	written map[Kind]uint64 // the serial of the snapshot that last changed each table
	reset   uint64          // the serial of the last snapshot that may have changed all tables
	waiting []waiting
}

// New returns the state stored in engine. The caller remains responsible for closing engine.
func New(engine store.Engine, log *slog.Logger) *State {
	s := &State{
		engine: engine, log: log, ready: make(chan struct{}), editing: make(chan struct{}, 1), claiming: make(chan struct{}, 1),
		past: make(map[string]bool), written: make(map[Kind]uint64), history: history{dropped: make(map[Kind]uint64)},
	}
	s.current.Store(newSnapshot(store.Position{}))
	return s
}

// Run watches the store until ctx is done, in which case it returns nil, or the engine fails. It must be called once, and run concurrently
// with all other uses of State.
func (s *State) Run(ctx context.Context) error {
	watcher := s.engine.Watch(ctx, "", store.Position{})
	for {
		batch, err := watcher.Next(ctx)
		if ctx.Err() != nil {
			return nil //nolint:nilerr // cancellation is not a failure
		}
		if err != nil {
			return fmt.Errorf("watch the store: %w", err)
		}
		s.publish(batch)
	}
}

func (s *State) publish(batch store.Batch) {
	old := s.Snapshot()
	next, changes, problems := old.apply(batch)
	s.mu.Lock()
	if batch.Reset && old.position.Generation != "" && old.position.Generation != next.position.Generation {
		s.past[old.position.Generation] = true
	}
	delete(s.past, next.position.Generation)
	by := step{from: old.position, to: next.position, serial: next.serial, changes: changes, reset: batch.Reset}
	s.history.add(by)
	s.current.Store(next)
	s.wake(next, by)
	s.mu.Unlock()
	close(old.superseded)
	if old.position.IsZero() {
		close(s.ready)
	}
	for _, p := range problems {
		s.log.Error("cannot read a stored record; denying everything that depends on it",
			slog.String("key", p.Key), slog.Uint64("revision", p.Revision), slog.Any("error", p.Err))
	}
}

// Ready returns a channel that is closed when the first snapshot is available.
func (s *State) Ready() <-chan struct{} { return s.ready }

// Snapshot returns the latest snapshot, which is empty until Ready. It lags the store by the watch latency. For a linearizable read, use
// Fresh.
func (s *State) Snapshot() *Snapshot { return s.current.Load() }

// Changed returns a channel that is closed as soon as there is a snapshot newer than after, which must come from this State. Notifications
// aren't queued: the reader then calls Snapshot, which may be several commits ahead.
func (s *State) Changed(after *Snapshot) <-chan struct{} { return after.superseded }

// Changes returns the latest snapshot and the changes since after. It reports false if after is too old or belongs to another generation, in
// which case anything may have changed.
func (s *State) Changes(after *Snapshot) (*Snapshot, []Change, bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	newest := s.current.Load()
	changes, ok := s.history.between(after.position, newest.position)
	return newest, changes, ok
}

// Fresh returns a snapshot that contains every write acknowledged anywhere in the cluster before the call (a linearizable read). It requires a
// quorum. Errors come from the engine or ctx.
func (s *State) Fresh(ctx context.Context) (*Snapshot, error) {
	position, err := s.engine.Barrier(ctx)
	if err != nil {
		return nil, fmt.Errorf("cannot read the latest state: %w", err)
	}
	return s.Await(ctx, catalog.Position(position))
}

// Await waits for a snapshot that is at least as new as position, or whose generation has replaced position's, or until ctx is done.
func (s *State) Await(ctx context.Context, position catalog.Position) (*Snapshot, error) {
	for {
		snapshot := s.Snapshot()
		if s.covers(snapshot, position) {
			return snapshot, nil
		}
		select {
		case <-snapshot.superseded:
		case <-ctx.Done():
			return nil, fmt.Errorf("wait for position %s (currently at %s): %w", position, snapshot.position, ctx.Err())
		}
	}
}

func (s *State) covers(snapshot *Snapshot, position catalog.Position) bool {
	if store.Position(snapshot.position).Covers(store.Position(position)) {
		return true
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.past[position.Generation]
}

// Update runs fn on a transaction and commits what it wrote, all or nothing. It
// returns the position of the commit once Snapshot contains it, or, if fn wrote
// nothing, the position that fn read.
//
// Changes to intentions are recorded in the same commit; see IntentionEdits.
//
// If a record that fn wrote or read through Table.Get has changed in the meantime, fn runs again on a newer snapshot, so it must have no side
// effects. An error from fn aborts the update and is returned unchanged. Neither such an error nor a success without a commit is ever based on
// a snapshot that lags behind a write acknowledged by another server. Other errors wrap ErrContention, ctx's error or an error of
// store.Engine.Commit. After store.ErrUnknownOutcome, the write may still be applied; a retry is safe if fn checks the current state.
func (s *State) Update(ctx context.Context, fn func(*Tx) error) (catalog.Position, error) {
	select {
	case <-s.ready:
	case <-ctx.Done():
		return catalog.Position{}, fmt.Errorf("wait for the first snapshot: %w", ctx.Err())
	}
	fn = withLevelTracking(ctx, fn)
	if run, ok := ctx.Value(dryRunKey{}).(*dryRun); ok {
		return run.update(ctx, s, fn)
	}
	backoff, queued := retry.Backoff{Min: firstBackoff, Max: maxBackoff, Jitter: retry.FullJitter}, false
	passed := barrierPassed(ctx)
	fresh := passed.Load()
	for range maxAttempts {
		tx := newTx(s.Snapshot())
		txn, err := tx.run(fn)
		if err != nil || len(txn.Ops) == 0 {
			if fresh {
				return tx.base.position, err
			}
			// Without a commit, nothing would check that the reads were current.
			if _, err := s.Fresh(ctx); err != nil {
				return catalog.Position{}, err
			}
			fresh = true
			passed.Store(true)
			continue
		}
		position, err := s.commit(ctx, tx, txn)
		var conflict *store.ConflictError
		if !errors.As(err, &conflict) {
			return position, err
		}
		// Wait until the snapshot includes the conflicting write, or the next attempt would conflict again.
		if _, err := s.Await(ctx, catalog.Position(conflict.Position)); err != nil {
			return catalog.Position{}, err
		}
		fresh = true
		if queue := s.queueFor(conflict.Key); !queued && queue != nil {
			select {
			case queue <- struct{}{}:
				defer func() { <-queue }()
			case <-ctx.Done():
				return catalog.Position{}, fmt.Errorf("wait for other writers: %w", ctx.Err())
			}
			queued = true
			continue
		}
		if !backoff.Wait(ctx) {
			return catalog.Position{}, fmt.Errorf("wait to retry a conflicting write: %w", ctx.Err())
		}
	}
	return catalog.Position{}, fmt.Errorf("update after %d attempts: %w", maxAttempts, ErrContention)
}

// queueFor returns the queue for writers that conflict on a key, or nil. All writers of intentions or routes conflict on their history, and
// writers under a quota on its claims. Queuing them avoids repeated races.
func (s *State) queueFor(key string) chan struct{} {
	switch {
	case isHistory(key):
		return s.editing
	case strings.HasPrefix(key, quotaClaims.Kind().prefix()):
		return s.claiming
	default:
		return nil
	}
}

func (s *State) commit(ctx context.Context, tx *Tx, txn store.Txn) (catalog.Position, error) {
	if err := checkWritePause(tx); err != nil {
		return catalog.Position{}, err
	}

	position, err := s.engine.Commit(ctx, txn)
	if errors.Is(err, store.ErrUnknownOutcome) {
		return s.resolve(ctx, tx, err)
	}
	if err != nil {
		return catalog.Position{}, fmt.Errorf("write %s: %w", tx.describe(), err)
	}
	if _, err := s.Await(ctx, catalog.Position(position)); err != nil {
		return catalog.Position{}, fmt.Errorf("write %s: %w: the write is committed but not yet visible on this server: %w", tx.describe(), store.ErrUnknownOutcome, err)
	}
	return catalog.Position(position), nil
}

// resolve checks the store after a commit with an unknown outcome. It can only confirm success, because a write that isn't visible yet may
// still be applied.
func (s *State) resolve(ctx context.Context, tx *Tx, cause error) (catalog.Position, error) {
	unknown := fmt.Errorf("write %s: %w", tx.describe(), cause)
	ctx, cancel := context.WithTimeout(ctx, unknownWait)
	defer cancel()
	snapshot, err := s.Fresh(ctx)
	if err != nil || snapshot.position.Generation != tx.base.position.Generation {
		return catalog.Position{}, unknown
	}

	// The snapshot's own revision may belong to a later commit by someone else.
	revision := tx.committedAt(snapshot)
	if revision == 0 {
		return catalog.Position{}, unknown
	}
	return catalog.Position{Generation: snapshot.position.Generation, Revision: revision}, nil
}
