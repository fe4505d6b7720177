package agent

import (
	"context"
	"errors"
	"path/filepath"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/agent/statedir"
)

func TestAgentTakesOverFromSlowRestore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		path := filepath.Join(t.TempDir(), "data")

		var loading atomic.Bool
		restore := func(ctx context.Context, _ statedir.Dir) error {
			loading.Store(true)
			defer loading.Store(false)

			<-ctx.Done()
			<-time.After(time.Second) // nft takes a while to exit

			return ctx.Err()
		}

		result := make(chan error, 1)
		go func() { result <- withYieldingLock(t.Context(), path, restore) }()
		synctest.Wait()

		_, unlock, err := openDir(t.Context(), path)
		if err != nil {
			t.Fatal(err)
		}
		defer unlock()

		if loading.Load() {
			t.Error("the agent got the lock while the restore could still load rules")
		}
		if err := <-result; !errors.Is(err, ErrRunning) {
			t.Errorf("the interrupted restore returned %v, want ErrRunning", err)
		}

		start := time.Now()
		if err := withYieldingLock(t.Context(), path, restore); !errors.Is(err, ErrRunning) || time.Since(start) > 0 {
			t.Errorf("a later restore returned %v after %s, want ErrRunning at once", err, time.Since(start))
		}
	})
}
