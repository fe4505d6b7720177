package external

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/meshd/meshd/internal/rejection"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/server/store"
)

// loadTimeout bounds a read of the whole state.
const loadTimeout = 2 * time.Minute

var errReplaced = errors.New("the generation was replaced")

// open waits until the store is usable and has a generation. It returns false if ctx is done first.
func (e *Engine) open(ctx context.Context) bool {
	backoff := retry.Backoff{Min: probeInterval, Max: maxCostlyPause}
	for {
		wait := probeInterval
		m, err := e.connect(ctx)
		rejected := rejection.In(err) != nil
		if err == nil {
			wait = backoff.Next() // prepare sends the largest possible write
			err = prepare(ctx, e.view.Load().link, m)
		}
		if e.report(ctx, err); err == nil {
			return true
		}
		switch {
		case rejected:
			wait = maxRetryPause // notice a new credential soon; the endpoint's LoginBackoff protects the store
		case errors.Is(err, store.ErrUnusable):
			wait = callTimeout
		}
		if !retry.Sleep(ctx, wait) {
			return false
		}
	}
}

// prepare tests the store's limits, and creates the first generation in an empty store.
func prepare(ctx context.Context, at Endpoint, m *meta) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	first := store.NewGeneration()
	// Send the largest possible commit. Its checks fail, because the generation doesn't exist.
	largest := store.Txn{Leader: true}
	for i := range store.MaxKeys {
		key := strconv.Itoa(i)
		largest.Checks = append(largest.Checks, store.Check{Key: key})
		largest.Ops = append(largest.Ops, store.Op{Key: key, Value: make([]byte, store.MaxBytes/store.MaxKeys)})
	}
	_, err := at.Write(ctx, translate(largest, first, 1, 1))
	if errors.Is(err, store.ErrConflict) && m.text(identityKey) == "" {
		_, err = at.Write(ctx, Write{
			Checks: []store.Check{{Key: identityKey}, {Key: HeadKey}},
			Ops:    []store.Op{put(identityKey, first), put(currentKey(first), ""), put(HeadKey, first)},
		})
	}
	switch {
	case err == nil, errors.Is(err, store.ErrConflict): // another server was first
		return nil
	case errors.Is(err, store.ErrDiskFull) && m.text(identityKey) != "": // reads work
		return nil
	case errors.Is(err, store.ErrTooLarge):
		return fmt.Errorf("%s: %w: its limits are too low: %w", at.Address(), store.ErrUnusable, err)
	default:
		return fmt.Errorf("%s: %w", at.Address(), err)
	}
}

// forceReload stops the watch, and makes follow read the full state again.
func (e *Engine) forceReload() {
	e.reload.Store(true)
	signal(e.rewatch)
}

// follow keeps the replica up to date.
func (e *Engine) follow(ctx context.Context) {
	e.reload.Store(true)
	watches := newLoopBackoff(retryPause, maxRetryPause)
	loads := newLoopBackoff(2*retryPause, maxCostlyPause)
	for logged := ""; ctx.Err() == nil; {
		v := e.view.Load()
		var err error
		if !e.reload.Swap(false) {
			err = e.watch(v.link) //nolint:contextcheck // the link ends with ctx
		} else if err = e.load(ctx, v.link); err != nil {
			e.reload.Store(true)
		}
		switch {
		case err == nil:
			logged = ""
		case errors.Is(err, errReplaced), errors.Is(err, errRolledBack):
			e.reload.Store(true)
		case errors.Is(err, ErrCompacted):
			e.log.WarnContext(ctx, "the store has compacted changes that this server missed; reloading the full state")
			e.reload.Store(true)
			loads.wait(ctx)
		default:
			if v.problem == nil && ctx.Err() == nil && logged != err.Error() {
				logged = err.Error()
				e.log.WarnContext(ctx, "failed to watch the store; retrying", slog.Any("error", err))
			}
			signal(e.suspect)
			if e.reload.Load() {
				loads.wait(ctx)
			} else {
				watches.wait(ctx)
			}
			e.waitFor(ctx, func(v *view) bool { return v.problem == nil })
		}
	}
}

// load reads the current generation into the replica, unless that generation was restored and must be replaced first.
func (e *Engine) load(ctx context.Context, l *link) error {
	m, err := e.readHead(ctx, l)
	if err != nil {
		return err
	}

	from, to := cmp.Or(e.replica.Position(), e.config.Seen), m.position()
	restored := e.detectRestore(from, m)
	if restored {
		e.log.WarnContext(ctx, "the store's revision went backward, probably after a restore; starting a new generation",
			slog.Uint64("from", from.Revision), slog.Uint64("to", to.Revision))
		e.update(func(v *view) { v.identity = m.text(identityKey) }) // writes wait for it
		if err := e.regenerate(ctx, to.Generation); !errors.Is(err, store.ErrDiskFull) {
			return err
		}
	}

	all, m, err := e.readGeneration(ctx, l, to.Generation)
	if err != nil {
		return err
	}
	if from.Generation == to.Generation && forked(e.held(), all) {
		e.undone.Store(&to.Generation)
	}
	if restored {
		// A server that starts on a full store must still serve. Its hosts are then rewound one by one.
		e.undone.Store(nil)
	} else if e.detectRestore(from, m) {
		return errRolledBack
	}

	e.replica.Reset(all)
	e.reload.Store(false) // if a reason to reload remains, the next probe finds it
	e.update(func(v *view) { v.identity, v.fresh = m.text(identityKey), m.asked })
	return nil
}

// readHead reads the meta keys, and verifies that they name a generation.
func (e *Engine) readHead(ctx context.Context, l *link) (*meta, error) {
	ctx, stop := within(ctx, l.reads, callTimeout)
	defer stop()
	m, _, err := e.read(ctx, l)
	if err != nil {
		return nil, err
	}
	if store.ValidateGeneration(m.position().Generation) != nil || m.text(identityKey) == "" {
		return nil, fmt.Errorf("%w: another client has modified %s or %s", store.ErrCorrupt, HeadKey, identityKey)
	}
	return m, nil
}

// readGeneration reads a generation, and the meta keys at its position. It returns errReplaced unless the generation
// is current.
func (e *Engine) readGeneration(ctx context.Context, l *link, generation string) (store.Snapshot, *meta, error) {
	ctx, stop := within(ctx, l.reads, loadTimeout)
	defer stop()
	m, pairs, err := e.read(ctx, l, pairsPrefix(generation))
	if err != nil {
		return store.Snapshot{}, nil, err
	}
	if m.position().Generation != generation {
		return store.Snapshot{}, nil, errReplaced
	}
	for i := range pairs {
		pairs[i].Key = strings.TrimPrefix(pairs[i].Key, pairsPrefix(generation))
	}
	slices.SortFunc(pairs, func(a, b store.Pair) int { return strings.Compare(a.Key, b.Key) })
	return store.Snapshot{Position: m.position(), Pairs: pairs}, m, nil
}

// rolledBack reports whether the store has ever lost commits of its current generation. Later commits don't undo that.
func (e *Engine) rolledBack(from, to store.Position) bool {
	if from.Generation == to.Generation && to.Revision < from.Revision {
		e.undone.Store(&to.Generation)
	}
	undone := e.undone.Load()
	return undone != nil && *undone == to.Generation
}

// detectRestore is like rolledBack, but also accepts the finding of another server. It ignores that finding while the
// store is full, because no copy could finish.
func (e *Engine) detectRestore(from store.Position, m *meta) bool {
	to := m.position()
	if m.text(restoredKey) == to.Generation && e.Full() == nil {
		e.undone.Store(&to.Generation)
	}
	return e.rolledBack(from, to)
}

// awaitsCopy reports whether the store's generation, as last read, was restored and hasn't been replaced yet.
func (e *Engine) awaitsCopy() bool {
	at := e.view.Load().meta.position()
	return e.rolledBack(at, at)
}

// watch applies commits to the replica. It returns nil when the watch must restart.
func (e *Engine) watch(l *link) error {
	ctx, cancel := context.WithCancel(l.reads)
	defer cancel()
	go func() {
		select {
		case <-e.rewatch:
			cancel()
		case <-ctx.Done():
		}
	}()
	at := e.replica.Position()
	prefix := pairsPrefix(at.Generation)
	var ops []store.Op
	err := l.Watch(ctx, at.Revision, func(writes []store.Commit) error {
		var commits []store.Commit
		for _, w := range writes {
			for _, op := range w.Ops {
				key, ours := strings.CutPrefix(op.Key, prefix)
				switch {
				case ours:
					ops = append(ops, store.Op{Key: key, Value: op.Value, Delete: op.Delete})
				case key != HeadKey:
				case string(op.Value) != at.Generation:
					return errReplaced
				default:
					commits, ops = append(commits, store.Commit{Revision: w.Revision, Ops: ops}), nil
				}
			}
			if len(ops) > 0 { // without the head
				e.log.ErrorContext(ctx, "another client has modified this cluster's keys in the store; save a snapshot now and restore it",
					slog.String("first", ops[0].Key), slog.Int("keys", len(ops)))
				ops = nil
			}
		}
		e.replica.Replay(commits)
		return nil
	})
	if ctx.Err() != nil {
		return nil // canceled
	}
	return err
}

// reach waits until the replica covers to, a position that the store reported after the replica was at before. It returns errReplaced if the
// replica moves to another generation instead.
func (e *Engine) reach(ctx context.Context, before, to store.Position) error {
	if e.rolledBack(before, to) {
		e.forceReload()
		return unavailable("%s: %w", e.config.Kind, errRolledBack)
	}
	if before.Generation != to.Generation && to.Revision <= before.Revision {
		e.forceReload() // the watch waits for later revisions
	}
	limit := time.After(callTimeout)
	for {
		changed := e.replica.Changed()
		switch at := e.replica.Position(); {
		case at.Covers(to):
			return nil
		case at.Generation != before.Generation && at.Generation != to.Generation:
			return errReplaced
		}
		select {
		case <-changed:
		case <-limit:
			return unavailable("%s did not send revision %d within %s", e.config.Kind, to.Revision, callTimeout)
		case <-ctx.Done():
			return ctx.Err()
		case <-e.life.Done():
			return store.ErrClosed
		}
	}
}

// catchUp calls reach for m's position, and then records the replica's freshness.
func (e *Engine) catchUp(ctx context.Context, before store.Position, m *meta) error {
	if err := e.reach(ctx, before, m.position()); err != nil {
		return err
	}
	e.confirm(m)
	return nil
}

// confirm notes that the replica covers the position of m.
func (e *Engine) confirm(m *meta) {
	e.update(func(v *view) {
		if m.asked.After(v.fresh) {
			v.fresh = m.asked
		}
	})
}

// sync reads the meta keys, and waits until the replica has caught up with them.
func (e *Engine) sync(ctx context.Context) (*meta, error) {
	for {
		if e.awaitsCopy() && e.Problem() == nil && e.ended(ctx) == nil { // a read would only slow down the copy
			return nil, unavailable("%s: %w", e.config.Kind, errRolledBack)
		}
		before := e.replica.Position()
		m, err := e.readMeta(ctx)
		if err != nil {
			return nil, err
		}
		if err := e.catchUp(ctx, before, m); !errors.Is(err, errReplaced) {
			return m, err
		}
	}
}

// Barrier implements store.Engine.
func (e *Engine) Barrier(ctx context.Context) (store.Position, error) {
	m, err := e.sync(ctx)
	if err != nil {
		return store.Position{}, err
	}
	return m.position(), nil
}
