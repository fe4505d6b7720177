package meshproxy

import (
	"context"
	"runtime/debug"
	"time"

	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/proxy/threads"
)

// An idle proxy returns memory to the operating system. The garbage collector would be slow to do so: it runs only after
// allocations, which the data path avoids, or every two minutes. Until then, the stacks and buffers from handshakes would stay
// resident.
const (
	// checkInterval is how often the process checks whether it is idle.
	checkInterval = 5 * time.Second
	// idleTime is the most CPU time that a process can use in a checkInterval and still count as idle. It must not exceed
	// worthTime, or steady traffic between the two would force a collection at every check.
	idleTime = checkInterval / 100
	// worthTime is how much CPU time must be used after a collection before another one is worth it.
	worthTime = 50 * time.Millisecond
	// A collection scans every connection's stacks, so it can cost far more than worthTime. Another one then takes burstFactor times
	// its cost in one checkInterval, which the runtime's periodic collection doesn't reach, or trickleFactor times its cost in total.
	burstFactor   = 2
	trickleFactor = 50
	// passes is the number of collections to run, because each one at most halves a stack.
	passes = 3
)

// idleness decides when to collect.
type idleness struct {
	before, last time.Duration // CPU time at the last check, and after the last collection
	cost         time.Duration // of the last collection
	passes       int           // remaining collections
}

// newIdleness returns the state for a new process. Startup always warrants a collection, however little CPU time it used.
func newIdleness() idleness { return idleness{passes: passes} }

// due reports whether to collect now. cpu is the CPU time that the process has used. Call it every checkInterval.
func (i *idleness) due(cpu time.Duration) bool {
	used := cpu - i.before
	i.before = cpu
	worthCost := used >= burstFactor*i.cost || cpu-i.last >= trickleFactor*i.cost
	if cpu-i.last >= worthTime && worthCost {
		i.passes = passes
	}
	if used > idleTime || i.passes == 0 {
		return false
	}
	i.passes--
	return true
}

// done records the CPU time after a collection.
func (i *idleness) done(cpu time.Duration) {
	i.cost = cpu - i.before
	i.before, i.last = cpu, cpu
}

// freeMemory returns memory to the operating system whenever the process is idle, until ctx is done.
func freeMemory(ctx context.Context) {
	idle := newIdleness()
	for {
		wait := checkInterval
		if idle.passes == 0 { // no collection is pending, so share the wakeup of the other idle checks
			wait = changes.UntilBeat(checkInterval)
		}
		select {
		case <-ctx.Done():
			return
		case <-time.After(wait):
		}
		if idle.due(threads.CPUTime()) {
			debug.FreeOSMemory()
			idle.done(threads.CPUTime())
		}
	}
}
