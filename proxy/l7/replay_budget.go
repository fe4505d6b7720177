package l7

import (
	"cmp"
	"sync/atomic"
)

const (
	// maxDistantReplay is twice what Linux has in flight by default, so the destination's signal arrives before an upload has to pause.
	maxDistantReplay    = 8 << 20
	defaultReplayBudget = 128 << 20
)

// ReplayBudget limits the memory that all request bodies together may use beyond [MaxReplay] each. The zero value allows 128 MiB. It is
// safe for concurrent use.
type ReplayBudget struct {
	limit, used atomic.Int64
}

// SetLimit sets the budget in bytes. 0 restores the default.
func (b *ReplayBudget) SetLimit(bytes int64) { b.limit.Store(bytes) }

func (b *ReplayBudget) reserve(bytes int64) bool {
	if b.used.Add(bytes) <= cmp.Or(b.limit.Load(), defaultReplayBudget) {
		return true
	}

	b.used.Add(-bytes)

	return false
}

// AllowGrowth lets b keep more of the body while distant is set, so that an upload doesn't pause for a long round trip. distant may
// change once the upstream has been dialed. Call it while b has no reader, and always with the same budget.
func (b *Replay) AllowGrowth(budget *ReplayBudget, distant *atomic.Bool) {
	b.budget, b.distant = budget, distant
}

// Limit returns how much of the body can be sent and still be replayed. It may grow with each call of Next. Any goroutine may call it,
// and b may be nil.
func (b *Replay) Limit() int64 {
	if b == nil {
		return MaxReplay
	}

	return MaxReplay + b.reserved.Load()
}

// growLimit keeps the limit ahead of what has been read, as far as the budget allows.
func (b *Replay) growLimit() {
	if b.budget == nil || b.lost.Load() || !b.distant.Load() {
		return
	}

	read := int64(b.copiedBytes() + len(b.last))

	for limit := b.Limit(); read >= limit && limit < maxDistantReplay; limit *= 2 {
		if !b.budget.reserve(limit) {
			return
		}

		b.reserved.Add(limit)
	}
}

// releaseCopy frees the copied parts of the body, and refunds the budget.
func (b *Replay) releaseCopy() {
	b.copied.Release()
	b.copied, b.at = nil, 0

	if b.reserved.Load() > 0 {
		b.budget.used.Add(-b.reserved.Swap(0))
	}
}
