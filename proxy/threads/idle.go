package threads

import (
	"context"
	"os"
	"runtime"
	"sync"
	"time"

	"github.com/meshd/meshd/internal/changes"
)

// idleCPU is the most CPU time that an idle process uses in a changes.IdleInterval.
const idleCPU = changes.IdleInterval / 200

// NarrowWhileIdle runs the process on one thread while it is idle, until ctx is done. All threads return as soon as a source signals work,
// or within changes.IdleInterval if CPU usage rises for another reason. Unlike a Governor, it adds no wakeups, so it suits a process that
// can't signal all of its work. It does nothing if the environment sets GOMAXPROCS.
func NarrowWhileIdle(ctx context.Context, work ...changes.Source) {
	if os.Getenv("GOMAXPROCS") != "" {
		return
	}
	defer runtime.SetDefaultGOMAXPROCS()

	state := idleState{signaled: true}

	var tasks sync.WaitGroup
	tasks.Go(func() { _ = changes.Follow(state.widen, work...)(ctx) }) // both always return nil
	tasks.Go(func() { _ = changes.Poll(changes.IdleInterval, state.sample)(ctx) })
	tasks.Wait()
}

type idleState struct {
	mu       sync.Mutex
	cpu      time.Duration // at the last sample
	signaled bool          // since the last sample
	narrow   bool
}

func (s *idleState) widen(context.Context) {
	s.mu.Lock()
	defer s.mu.Unlock()

	s.signaled = true
	s.setNarrow(false)
}

func (s *idleState) sample(context.Context) {
	s.mu.Lock()
	defer s.mu.Unlock()

	cpu := CPUTime()
	s.setNarrow(!s.signaled && cpu-s.cpu <= idleCPU)
	s.cpu, s.signaled = cpu, false
}

func (s *idleState) setNarrow(narrow bool) {
	if narrow == s.narrow {
		return
	}

	s.narrow = narrow
	if narrow {
		runtime.GOMAXPROCS(1)
	} else {
		runtime.SetDefaultGOMAXPROCS()
	}
}
