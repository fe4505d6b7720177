package threads_test

import (
	"context"
	"runtime"
	"sync"
	"testing"
	"time"

	"github.com/meshd/meshd/proxy/threads"
)

func await(t *testing.T, want int) {
	t.Helper()
	ticker, end := time.NewTicker(50*time.Millisecond), time.After(time.Minute)
	defer ticker.Stop()
	for runtime.GOMAXPROCS(0) != want {
		select {
		case <-ticker.C:
		case <-end:
			t.Fatalf("%d threads, want %d", runtime.GOMAXPROCS(0), want)
		}
	}
}

// TestGovernor: the process goes to one thread when it is idle, and has all while it computes, whether the host has room or not.
func TestGovernor(t *testing.T) {
	t.Setenv("GOMAXPROCS", "")
	runtime.SetDefaultGOMAXPROCS()
	all := runtime.GOMAXPROCS(0)
	var g threads.Governor
	var running, working sync.WaitGroup
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	running.Go(func() { g.Run(ctx) })
	await(t, 1)

	work, rest := context.WithCancel(ctx)
	defer rest()
	for range 4 * all {
		working.Go(func() {
			for work.Err() == nil {
				continue
			}
		})
	}
	await(t, all)
	rest()
	working.Wait()
	await(t, 1)

	if g.Widen(); runtime.GOMAXPROCS(0) != all {
		t.Errorf("%d threads after Widen, want %d", runtime.GOMAXPROCS(0), all)
	}
	await(t, 1)
	stop()
	if running.Wait(); runtime.GOMAXPROCS(0) != all {
		t.Errorf("%d threads after the end, want %d", runtime.GOMAXPROCS(0), all)
	}
}

func TestOperatorDecides(t *testing.T) {
	t.Setenv("GOMAXPROCS", "3")
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(3))
	var g threads.Governor
	g.Run(t.Context())
	if g.Widen(); runtime.GOMAXPROCS(0) != 3 {
		t.Errorf("%d threads, want the 3 of the environment", runtime.GOMAXPROCS(0))
	}
}
