package agent

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"time"

	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/internal/system"
)

const (
	// yieldFile exists while the holder of the data directory's lock is willing to release it. Deleting the file asks it to.
	yieldFile     = "agent.lock.yield"
	yieldTimeout  = 30 * time.Second
	yieldInterval = 50 * time.Millisecond
)

// openDir opens the data directory and locks it against other agents until unlock is called or the process exits.
// It takes the lock over from a RestoreCapture that is still running.
func openDir(ctx context.Context, path string) (dir statedir.Dir, unlock func(), err error) {
	if dir, err = statedir.Open(path); err != nil {
		return dir, nil, err
	}

	path = dir.Path("agent.lock")

	f, err := os.OpenFile(path, os.O_CREATE|os.O_RDWR, 0o600) //nolint:gosec // the agent's own state
	if err != nil {
		return dir, nil, fmt.Errorf("lock the data directory: %w", err)
	}

	ctx, cancel := context.WithTimeout(ctx, yieldTimeout)
	defer cancel()

	err = system.Lock(f)
	yielding := os.Remove(dir.Path(yieldFile)) == nil

	for yielding && errors.Is(err, system.ErrLocked) && retry.Sleep(ctx, yieldInterval) {
		err = system.Lock(f)
	}

	if errors.Is(err, system.ErrLocked) {
		err = ErrRunning
	}
	if err != nil {
		_ = f.Close()
		return dir, nil, fmt.Errorf("lock %s: %w", path, err)
	}

	return dir, func() { _ = f.Close() }, nil
}

// withYieldingLock runs work with the data directory locked. If another process needs the lock, it cancels work, waits for it
// to return, and returns ErrRunning.
func withYieldingLock(ctx context.Context, path string, work func(context.Context, statedir.Dir) error) error {
	dir, unlock, err := openDir(ctx, path)
	if err != nil {
		return err
	}
	defer unlock()

	marker := dir.Path(yieldFile)
	if os.WriteFile(marker, nil, 0o600) != nil {
		return work(ctx, dir) // a full disk must not keep the rules from loading
	}
	defer os.Remove(marker) //nolint:errcheck // the next holder removes it too

	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)

	go func() {
		for retry.Sleep(ctx, yieldInterval) {
			if _, err := os.Stat(marker); errors.Is(err, fs.ErrNotExist) {
				cancel(ErrRunning)
			}
		}
	}()

	err = work(ctx, dir)
	if errors.Is(context.Cause(ctx), ErrRunning) {
		return ErrRunning
	}

	return err
}
