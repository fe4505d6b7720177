package meshproxy

import (
	"context"
	"runtime/debug"
	"time"

	"github.com/meshd/meshd/proxy/threads"
)

// An idle proxy gives memory back. The runtime's garbage collector would do so late: it runs after allocations, which the data path
// doesn't make, or after two minutes. Until then the stacks and buffers of handshakes would stay.
const (
	// checkInterval is how often the process checks whether it is idle.
	checkInterval = 5 * time.Second
	// idleTime is how much CPU time an idle process uses at most in a checkInterval.
	idleTime = checkInterval / 20
	// worthTime is how much CPU time must be used after a collection before another one is worth it.
	worthTime = 50 * time.Millisecond
	// passes is how often the process collects then, because a collection at most halves a stack.
	passes = 3
)

// idleness decides when to collect.
type idleness struct {
	before, last time.Duration // CPU time at the last check, and after the last collection
	passes       int           // left to do
}

// newIdleness returns the state of a new process. Its start is worth a collection, however little time it took.
func newIdleness() idleness { return idleness{passes: passes} }

// due reports whether to collect now. cpu is the CPU time that the process has used. Call it every checkInterval.
func (i *idleness) due(cpu time.Duration) bool {
	used := cpu - i.before
	i.before = cpu
	if cpu-i.last >= worthTime {
		i.passes = passes
	}
	if used > idleTime || i.passes == 0 {
		return false
	}
	i.passes--
	return true
}

// done notes the CPU time after a collection.
func (i *idleness) done(cpu time.Duration) { i.before, i.last = cpu, cpu }

// freeMemory gives memory back to the system whenever the process is idle, until ctx ends.
func freeMemory(ctx context.Context) {
	ticker := time.NewTicker(checkInterval)
	defer ticker.Stop()
	idle := newIdleness()
	for {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
		}
		if idle.due(threads.CPUTime()) {
			debug.FreeOSMemory()
			idle.done(threads.CPUTime())
		}
	}
}
