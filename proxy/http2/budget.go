package http2

import "sync/atomic"

// defaultBudget is the size of a [Budget] that has no limit set.
const defaultBudget = 512 << 20

// Budget is the unread data that a process's connections may hold before they stop offering wide windows to distant senders. It never
// blocks or ends a stream. The zero value allows 512 MiB. It is safe for concurrent use.
type Budget struct {
	limit, used atomic.Int64
}

// SetLimit sets the budget in bytes. 0 restores the default.
func (b *Budget) SetLimit(bytes int64) { b.limit.Store(bytes) }

// free returns the bytes that are left. It is negative if the budget is overdrawn.
func (b *Budget) free() int {
	limit := b.limit.Load()
	if limit == 0 {
		limit = defaultBudget
	}

	return int(min(limit-b.used.Load(), maxWindow))
}
