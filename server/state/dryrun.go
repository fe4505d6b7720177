package state

import (
	"context"

	"github.com/meshd/meshd/catalog"
)

type dryRunKey struct{}

// A dryRun holds the state as it would be after the transactions of one request.
type dryRun struct {
	snapshot *Snapshot // nil before the first transaction
}

// WithDryRun returns a context in which updates change a private snapshot instead of the store. Each update sees the earlier ones, so they
// must not be concurrent. Code with effects outside the store must check IsDryRun.
func WithDryRun(ctx context.Context) context.Context {
	return context.WithValue(ctx, dryRunKey{}, &dryRun{})
}

// IsDryRun reports whether ctx derives from WithDryRun.
func IsDryRun(ctx context.Context) bool { return ctx.Value(dryRunKey{}) != nil }

// Updated is like Snapshot, but in a dry run it includes the updates that were made with ctx.
func (s *State) Updated(ctx context.Context) *Snapshot {
	if run, ok := ctx.Value(dryRunKey{}).(*dryRun); ok && run.snapshot != nil {
		return run.snapshot
	}

	return s.Snapshot()
}

// update applies a transaction to the private snapshot. The position doesn't advance, because nothing is committed.
func (d *dryRun) update(ctx context.Context, s *State, fn func(*Tx) error) (catalog.Position, error) {
	if d.snapshot == nil {
		fresh, err := s.Fresh(ctx)
		if err != nil {
			return catalog.Position{}, err
		}

		d.snapshot = fresh
	}

	position := d.snapshot.position
	tx := newTx(d.snapshot)

	txn, err := tx.run(fn)
	if err != nil || len(txn.Ops) == 0 {
		return position, err
	}
	if err := checkWritePause(tx); err != nil {
		return position, err
	}

	d.snapshot, _ = tx.Draft().Apply()

	return position, nil
}
