package external

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/server/store"
)

// quotaInterval is how often a store with a quota is asked whether it is full.
const quotaInterval = 2 * time.Second

// removeOrphans deletes leader and server keys that have no lease, until ctx is done. Servers always create these keys under a lease, so such
// keys are copies, and would prevent any server from becoming leader.
func (e *Engine) removeOrphans(ctx context.Context) {
	for retry.Sleep(ctx, probeInterval) {
		v := e.view.Load()
		if !v.usable() {
			continue
		}
		for _, orphan := range v.meta.orphans {
			_, err := e.write(ctx, Write{Checks: []store.Check{orphan}, Ops: []store.Op{{Key: orphan.Key, Delete: true}}})
			if err == nil { // otherwise another server was first, or the next round tries again
				e.log.WarnContext(ctx, "deleted a key that had no lease, probably because the store was copied", slog.String("key", orphan.Key))
			}
		}
	}
}

// watchQuota keeps Full up to date until ctx is done, even while no client is writing.
func (e *Engine) watchQuota(ctx context.Context) {
	for ok := true; ok; ok = retry.Sleep(ctx, quotaInterval) {
		l := e.view.Load().link
		if quota, has := l.Endpoint.(Quota); has {
			checking, stop := within(ctx, l.reads, probeTimeout)
			if err := quota.CheckQuota(checking); err == nil || errors.Is(err, store.ErrDiskFull) {
				e.noteQuota(ctx, err)
			}
			stop()
		} else {
			e.noteQuota(ctx, nil) // only the next write can tell
		}
	}
}

// noteQuota records that the store is full, or with a nil error that it isn't.
func (e *Engine) noteQuota(ctx context.Context, full error) {
	switch was := e.view.Load().full; {
	case (was == nil) == (full == nil):
		return
	case full != nil:
		e.log.ErrorContext(ctx, "the store is full; rejecting changes", slog.Any("error", full))
	default:
		e.log.InfoContext(ctx, "the store is accepting writes again")
	}
	e.update(func(v *view) { v.full = full })
}

// Full returns an error that wraps store.ErrDiskFull while the store refuses writes for lack of space.
func (e *Engine) Full() error {
	if full := e.view.Load().full; full != nil {
		return fmt.Errorf("%s is out of space: %w", e.config.Kind, full)
	}
	return nil
}
