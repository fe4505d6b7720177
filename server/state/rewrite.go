package state

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/server/store"
)

// maxRewrites limits the attempts at a rewrite. Each attempt copies the whole state, and fails on any concurrent write.
const maxRewrites = 8

// UpdateAtAnySize is like Update, for changes that may not fit in one transaction. If they don't, the whole state, including fn's writes, is
// staged as a new generation that atomically replaces the old one. Every reader must then resync, and any concurrent write fails the attempt
// (ErrContention after several attempts). fn may run several times.
func (s *State) UpdateAtAnySize(ctx context.Context, fn func(*Tx) error) (catalog.Position, error) {
	position, err := s.Update(ctx, fn)
	if !errors.Is(err, store.ErrTooLarge) || IsDryRun(ctx) {
		return position, err
	}
	backoff := firstBackoff
	for range maxRewrites {
		position, err = s.rewrite(ctx, fn)
		if !errors.Is(err, store.ErrConflict) && !errors.Is(err, store.ErrStageLost) {
			return position, err
		}
		if !retry.Sleep(ctx, retry.FullJitter(backoff)) {
			return catalog.Position{}, fmt.Errorf("wait to retry a conflicting write: %w", ctx.Err())
		}
		backoff = min(4*backoff, maxBackoff) // grows faster than in Update: an attempt is expensive
	}
	return catalog.Position{}, fmt.Errorf("rewrite the state after %d attempts: %w", maxRewrites, ErrContention)
}

// rewrite makes one attempt. Its error wraps store.ErrConflict when something was
// written meanwhile.
func (s *State) rewrite(ctx context.Context, fn func(*Tx) error) (catalog.Position, error) {
	// Read from the store rather than the snapshot, so that records from a newer version survive.
	all, err := s.engine.List(ctx, "")
	if err != nil {
		return catalog.Position{}, fmt.Errorf("read the state: %w", err)
	}
	snapshot, err := s.Await(ctx, catalog.Position(all.Position))
	if err != nil {
		return catalog.Position{}, err
	}
	if store.Position(snapshot.position) != all.Position {
		return catalog.Position{}, fmt.Errorf("read the state at %s: it has already advanced to %s: %w",
			catalog.Position(all.Position), snapshot.position, store.ErrConflict)
	}
	tx := newTx(snapshot)
	if err := checkWritePause(tx); err != nil {
		return catalog.Position{}, err
	}
	if err := fn(tx); err != nil {
		return catalog.Position{}, err
	}
	if err := tx.recordEdits(unlimited); err != nil {
		return catalog.Position{}, err
	}
	position, err := store.Replace(ctx, s.engine, all.Position, tx.over(all.Pairs))
	if err != nil {
		return catalog.Position{}, fmt.Errorf("rewrite %s: %w", tx.describe(), err)
	}
	if _, err := s.Await(ctx, catalog.Position(position)); err != nil {
		return catalog.Position{}, fmt.Errorf("rewrite %s: the write is committed but not yet visible on this server: %w", tx.describe(), err)
	}
	return catalog.Position(position), nil
}

// merge returns pairs with the transaction's writes, in key order. The pairs that it didn't write pass through adapt.
func (tx *Tx) merge(pairs []store.Pair, adapt func(store.Pair) store.Pair) []store.Pair {
	merged := make([]store.Pair, 0, len(pairs)+len(tx.writes))
	for _, p := range pairs {
		if _, written := tx.writes[p.Key]; !written {
			merged = append(merged, adapt(p))
		}
	}
	for key, w := range tx.writes {
		if !w.delete {
			merged = append(merged, store.Pair{Key: key, Value: w.raw})
		}
	}
	slices.SortFunc(merged, func(a, b store.Pair) int { return cmp.Compare(a.Key, b.Key) })
	return merged
}

// over yields pairs, prepared for another generation and merged with the transaction's writes, in key order.
func (tx *Tx) over(pairs []store.Pair) iter.Seq2[store.Pair, error] {
	merged := tx.merge(pairs, carry)
	return func(yield func(store.Pair, error) bool) {
		for _, p := range merged {
			if !yield(p, nil) {
				return
			}
		}
	}
}
