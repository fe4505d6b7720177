package external

import (
	"context"
	"errors"
	"log/slog"
	"strings"
	"time"

	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/server/store"
)

const (
	// retiredPrefix, followed by a generation, marks a replaced generation whose keys have yet to be deleted.
	retiredPrefix = metaPrefix + "retired/"
	// pruneBatch is the most keys that one transaction deletes from a Pruner.
	pruneBatch = 500
	// pruneInterval is longer than the 100 ms for which etcd buffers changes.
	pruneInterval = 200 * time.Millisecond
)

// Pruner is implemented by an Endpoint whose store suffers from large deletions. etcd 3.4 copies its buffer of recent
// changes for every request, and never shrinks it. One large deletion thus slows it down until it restarts.
type Pruner interface {
	// Prune deletes up to limit keys under a prefix, and reports whether any remain. It fails with store.ErrConflict
	// unless guard holds.
	Prune(ctx context.Context, prefix string, limit int, guard store.Check) (more bool, err error)
}

// retirement returns the write that removes the current generation's keys, either at once or through pruneRetired.
func (e *Engine) retirement(ctx context.Context, generation string) (Write, error) {
	atOnce := Write{Drop: pairsPrefix(generation)}
	if _, ok := e.view.Load().link.Endpoint.(Pruner); !ok {
		return atOnce, nil
	}

	keys, err := e.count(ctx, pairsPrefix(generation))
	if err != nil {
		return Write{}, err
	}
	if keys <= pruneBatch {
		return atOnce, nil
	}

	return Write{Ops: []store.Op{put(retiredPrefix+generation, "")}}, nil
}

// pruneRetired gradually deletes retired generations, until ctx is done. Every server takes part, because a store
// that the state has left has no leader.
func (e *Engine) pruneRetired(ctx context.Context) {
	backoff := newLoopBackoff(retryPause, maxCostlyPause)
	var logged time.Time

	for ctx.Err() == nil {
		e.waitFor(ctx, func(v *view) bool { return v.usable() && v.meta.retired() != "" })

		err := e.pruneNextBatch(ctx)
		if err == nil || errors.Is(err, store.ErrConflict) { // another server may have finished
			retry.Sleep(ctx, pruneInterval)
			continue
		}

		if ctx.Err() == nil && time.Since(logged) > time.Minute {
			logged = time.Now()
			e.log.WarnContext(ctx, "failed to delete a replaced state; retrying", slog.Any("error", err))
		}
		backoff.wait(ctx)
	}
}

func (e *Engine) pruneNextBatch(ctx context.Context) error {
	v := e.view.Load()
	generation := v.meta.retired()

	pruner, ok := v.link.Endpoint.(Pruner)
	if !ok || generation == "" {
		return nil
	}

	ctx, stop := within(ctx, v.link.writes, callTimeout)
	defer stop()

	// Restoring the store can make the generation current again, but also removes its marker.
	marker := v.meta.unchanged(retiredPrefix + generation)

	more, err := pruner.Prune(ctx, pairsPrefix(generation), pruneBatch, marker)
	if err != nil || more {
		return err
	}

	_, err = v.link.Write(ctx, Write{Checks: []store.Check{marker}, Ops: []store.Op{{Key: marker.Key, Delete: true}}})

	return err
}

// retired returns a generation that is marked for deletion, or "". It is never the current one, which can have a
// marker if a tool has copied an older state over this one.
func (m *meta) retired() string {
	for key := range m.pairs {
		if generation, ok := strings.CutPrefix(key, retiredPrefix); ok && generation != m.text(HeadKey) {
			return generation
		}
	}

	return ""
}
