package l7

import (
	"sync/atomic"

	"github.com/meshd/meshd/proxy/sock"
)

// maxDistantReplay is twice what Linux has in flight by default, so the destination's signal arrives before an upload has to pause.
const maxDistantReplay = 8 << 20

// AllowGrowth lets b keep more of the body while distant is set, so that an upload doesn't pause for a long round trip. distant may
// change once the upstream has been dialed. Call it while b has no reader, and always with the same budget, which limits
// the memory that all request bodies together may use beyond [MaxReplay] each.
func (b *Replay) AllowGrowth(budget *sock.MemoryBudget, distant *atomic.Bool) {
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
		if !b.budget.Reserve(limit) {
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
		b.budget.Add(-b.reserved.Swap(0))
	}
}
