package sock

import (
	"cmp"
	"sync/atomic"
)

const defaultMemoryBudget = 128 << 20

// MemoryBudget counts the bytes that a process's connections buffer for one purpose against a limit. It is safe for concurrent use.
type MemoryBudget struct {
	// Default applies while no limit is set. 0 means 128 MiB.
	Default int64

	limit, used atomic.Int64
}

// SetLimit sets the limit in bytes. 0 restores the default.
func (b *MemoryBudget) SetLimit(bytes int64) { b.limit.Store(bytes) }

func (b *MemoryBudget) size() int64 { return cmp.Or(b.limit.Load(), b.Default, defaultMemoryBudget) }

// Used returns the bytes that are in use.
func (b *MemoryBudget) Used() int64 { return b.used.Load() }

// Free returns the bytes that are left. It is negative if the budget is overdrawn.
func (b *MemoryBudget) Free() int64 { return b.size() - b.Used() }

// Add counts bytes as used, even beyond the limit. A negative number releases them.
func (b *MemoryBudget) Add(bytes int64) { b.used.Add(bytes) }

// Reserve counts bytes as used if they all fit, and reports whether they did.
func (b *MemoryBudget) Reserve(bytes int64) bool {
	if b.used.Add(bytes) <= b.size() {
		return true
	}

	b.used.Add(-bytes)

	return false
}

// Take reserves up to wanted bytes, and returns how many.
func (b *MemoryBudget) Take(wanted int) int {
	for {
		used := b.Used()
		free := max(b.size()-used, 0)

		granted := min(int64(wanted), free/4) // the first few transfers must leave some for later ones
		if b.used.CompareAndSwap(used, used+granted) {
			return int(granted)
		}
	}
}
