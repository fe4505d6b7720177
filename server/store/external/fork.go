package external

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/server/store"
)

// maxComparePause caps the backoff between comparisons. Changes don't wait for them.
const maxComparePause = 15 * time.Second

// forked reports whether two states of one generation have diverged: later has a pair that was written at or before earlier's revision, but
// is missing or different in earlier. This is how a restore looks once new commits have overtaken the lost ones.
func forked(earlier, later store.Snapshot) bool {
	if earlier.Position.IsZero() || !later.Position.Covers(earlier.Position) {
		return false
	}
	return slices.ContainsFunc(later.Pairs, func(p store.Pair) bool {
		if p.ModRevision > earlier.Position.Revision {
			return false
		}
		i, found := slices.BinarySearchFunc(earlier.Pairs, p.Key, func(q store.Pair, key string) int { return strings.Compare(q.Key, key) })
		return !found || earlier.Pairs[i].ModRevision != p.ModRevision || !bytes.Equal(earlier.Pairs[i].Value, p.Value)
	})
}

// held returns the content of the replica. It is empty before the first load.
func (e *Engine) held() store.Snapshot {
	all, _ := e.replica.List("") // fails only if there is no generation yet
	return all
}

// watchForks compares the replica with the store after each loss of contact, until ctx is done. A watch resumes by revision, so it doesn't
// notice that the store was restored during the gap. The replica keeps serving meanwhile, because most gaps are only elections.
func (e *Engine) watchForks(ctx context.Context) {
	// Even a successful comparison is followed by a pause, because reading the whole state can cause the next gap.
	backoff := retry.Backoff{Min: time.Second, Max: maxComparePause, Jitter: retry.EqualJitter}
	var finished time.Time
	checked := 0
	for e.waitFor(ctx, func(v *view) bool { return v.usable() && v.gaps != checked }) {
		if time.Since(finished) > 2*maxComparePause {
			backoff.Reset()
		}
		v := e.view.Load()
		if e.awaitsCopy() || e.compare(ctx, v.link) == nil {
			checked = v.gaps
		}
		finished = time.Now()
		backoff.Wait(ctx)
	}
}

// compare reads the whole store, and starts a new generation if the replica's history has diverged from it.
func (e *Engine) compare(ctx context.Context, l *link) error {
	before := e.held()
	m, err := e.readHead(ctx, l)
	if err != nil {
		return err
	}
	stored, _, err := e.readGeneration(ctx, l, m.position().Generation)
	if err == nil && !forked(before, stored) {
		// Only a later replica reveals the keys that the restore has removed.
		if err = e.reach(ctx, before.Position, stored.Position); err == nil && !forked(stored, e.held()) {
			return nil
		}
	}
	switch {
	case errors.Is(err, errReplaced), errors.Is(err, errRolledBack):
		return nil // the replica is being loaded again
	case err != nil:
		return err
	}
	e.log.WarnContext(ctx, "the store's history differs from what this server has seen", slog.Uint64("revision", stored.Position.Revision))
	e.undone.Store(&stored.Position.Generation)
	e.forceReload()
	return nil
}
