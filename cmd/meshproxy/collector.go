package meshproxy

import (
	"os"
	"runtime/debug"
	"runtime/metrics"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/proxy/dataplane"
)

// leastHeadroom is the least room for garbage between two collections.
const leastHeadroom = 4 << 20

// With the default GOGC, a small proxy collects after every few dozen new connections, which takes up to a fifth of a burst's CPU time.
const (
	defaultGCPercent = 100
	relaxedGCPercent = 250
	// relaxedBelow is the memory use up to which relaxedGCPercent applies, which bounds what it costs.
	relaxedBelow = 32 << 20
)

// collector steers the garbage collector in a small process, and near the memory limit. Only one goroutine may use it.
type collector struct {
	free    func() // debug.FreeOSMemory, except in tests
	running atomic.Bool
	setting atomic.Bool
	percent int // the current GOGC
	started time.Time
	samples []metrics.Sample
}

func newCollector() *collector {
	return &collector{free: debug.FreeOSMemory, percent: defaultGCPercent, samples: []metrics.Sample{
		{Name: "/memory/classes/total:bytes"},
		{Name: "/memory/classes/heap/released:bytes"},
		{Name: "/memory/classes/heap/free:bytes"},
		{Name: "/memory/classes/heap/objects:bytes"},
		{Name: "/gc/heap/live:bytes"},
	}}
}

// collect returns garbage to the operating system, at most once per collectInterval. It waits only briefly: a collection can take seconds
// on a busy host, and load must be shed in the meantime.
func (c *collector) collect() {
	if time.Since(c.started) < collectInterval || c.running.Swap(true) {
		return
	}

	c.started = time.Now()
	done := make(chan struct{})

	go func() {
		defer close(done)
		defer c.running.Store(false)

		c.free()
	}()

	select {
	case <-done:
	case <-time.After(nearInterval):
	}
}

// setGoal sets the runtime's soft memory limit. It returns false if the previous change is still pending.
func (c *collector) setGoal(goal int64) bool {
	return c.apply(func() { debug.SetMemoryLimit(goal) })
}

// setPercent sets GOGC, unless the operator has set it or the previous change is still pending.
func (c *collector) setPercent(percent int) {
	if percent == c.percent || os.Getenv("GOGC") != "" {
		return
	}

	if c.apply(func() { debug.SetGCPercent(percent) }) {
		c.percent = percent
	}
}

// gcPercent returns the GOGC for the current memory use. limit is 0 if there is none, and active is the result of dataplane.Plane.Active.
func gcPercent(used, limit int64, active <-chan struct{}) int {
	tightLimit := limit > 0 && limit < 4*relaxedBelow
	if tightLimit || used >= relaxedBelow {
		return defaultGCPercent
	}

	select {
	case <-active:
		return relaxedGCPercent
	default:
		return defaultGCPercent
	}
}

// apply changes a runtime setting in the background, because that waits for any collection in progress. It returns false if the previous
// change is still pending.
func (c *collector) apply(change func()) bool {
	if c.setting.Swap(true) {
		return false
	}

	go func() {
		defer c.setting.Store(false)

		change()
	}()

	return true
}

// goal returns the runtime's soft memory limit. It stays above the memory that no collection can free. Otherwise, the collector would run
// continuously, and one service's buffers would slow down all others.
func (c *collector) goal(used, limit int64) int64 {
	if used < limit/2 {
		return dataplane.ShedsAt(limit)
	}

	metrics.Read(c.samples)

	value := func(i int) int64 { return int64(c.samples[i].Value.Uint64()) } //nolint:gosec // far below 2^63
	total, released, free, objects, live := value(0), value(1), value(2), value(3), value(4)
	needed := total - released - free - objects + live

	return max(dataplane.ShedsAt(limit), needed+max(limit/16, leastHeadroom))
}
