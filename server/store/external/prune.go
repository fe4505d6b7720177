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
	// retiredPrefix, followed by a generation, marks a replaced or discarded one whose keys have yet to be deleted.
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

// countFunc and writeFunc send a request, either through the engine's limits or directly to an Endpoint.
type (
	countFunc func(ctx context.Context, prefix string) (int, error)
	writeFunc func(ctx context.Context, w Write) (uint64, error)
)

// retirement returns the write that removes a generation's keys, either at once or through pruneRetired.
func (e *Engine) retirement(ctx context.Context, generation string, count countFunc) (Write, error) {
	atOnce := Write{Drop: pairsPrefix(generation)}
	if _, ok := e.view.Load().link.Endpoint.(Pruner); !ok {
		return atOnce, nil
	}

	keys, err := count(ctx, pairsPrefix(generation))
	if err != nil {
		return Write{}, err
	}
	if keys <= pruneBatch {
		return atOnce, nil
	}

	return Write{Ops: []store.Op{put(retiredPrefix+generation, ""), {Key: fenceKey(generation), Delete: true}}}, nil
}

// pruneRetired gradually deletes retired generations, until ctx is done. Every server takes part, because a store
// that the state has left has no leader.
func (e *Engine) pruneRetired(ctx context.Context) {
	backoff := newLoopBackoff(retryPause, maxCostlyPause)
	var logged time.Time

	for e.waitFor(ctx, e.shouldPrune) {
		err := e.pruneNextBatch(ctx)
		if err == nil || errors.Is(err, store.ErrConflict) { // another server may have finished
			// The servers share one rate, so that more servers don't mean more load.
			servers, _ := e.Servers()
			retry.Sleep(ctx, pruneInterval*time.Duration(max(1, len(servers))))
			continue
		}

		if ctx.Err() == nil && time.Since(logged) > time.Minute {
			logged = time.Now()
			e.log.WarnContext(ctx, "failed to delete a replaced state; retrying", slog.Any("error", err))
		}
		backoff.wait(ctx)
	}
}

// shouldPrune reports whether there are keys to delete. Copying and loading the state go first, because changes wait
// for them. On a full store, however, the copy may need the space.
func (e *Engine) shouldPrune(v *view) bool {
	if !v.usable() || v.meta.retired() == "" {
		return false
	}
	recovering := e.awaitsCopy() || e.replica.Position().Generation != v.meta.position().Generation

	return !recovering || v.full != nil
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
