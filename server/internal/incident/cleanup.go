package incident

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/meshd/meshd/server/state"
)

// cleanupBatch is the number of deletions in one transaction.
const cleanupBatch = 32

// CleanUp deletes expired silences and acknowledgments, and the acknowledgments of incidents that can no longer be reopened. It doesn't
// contact the store if there is nothing to delete.
func (l *Log) CleanUp(ctx context.Context, st *state.State) error {
	now, records := time.Now(), l.snapshot()

	if err := deleteObsolete(ctx, st, state.Silences, func(s state.Silence) bool { return !now.Before(s.Mark.Until) }); err != nil {
		return err
	}

	return deleteObsolete(ctx, st, state.Acknowledgments, func(a state.Acknowledgment) bool {
		e := records.find(a.Incident)

		return !now.Before(a.Mark.Until) || e != nil && e.Ended && now.After(e.reach())
	})
}

func deleteObsolete[V any](ctx context.Context, st *state.State, table state.Table[string, V], obsolete func(V) bool) error {
	var keys []string
	for key, stored := range table.All(st.Snapshot()) {
		if obsolete(stored.Value) {
			keys = append(keys, key)
		}
	}

	for batch := range slices.Chunk(keys, cleanupBatch) {
		_, err := st.Update(ctx, func(tx *state.Tx) error {
			for _, key := range batch {
				if stored, ok := table.Get(tx, key); ok && obsolete(stored.Value) { // it may have been renewed
					table.Delete(tx, key)
				}
			}

			return nil
		})
		if err != nil {
			return fmt.Errorf("delete expired %s records: %w", table.Kind(), err)
		}
	}

	return nil
}
