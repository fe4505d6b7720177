package state

import (
	"context"
	"sync/atomic"
)

type sharedBarrierKey struct{}

// ShareBarrier returns a context for one request whose updates share a read barrier. Otherwise, each update that writes
// nothing costs a round trip to the store. All of them still see every write that was acknowledged before this call.
func ShareBarrier(ctx context.Context) context.Context {
	return context.WithValue(ctx, sharedBarrierKey{}, new(atomic.Bool))
}

// barrierPassed returns the flag that records whether an update with this context has passed a read barrier.
func barrierPassed(ctx context.Context) *atomic.Bool {
	if shared, ok := ctx.Value(sharedBarrierKey{}).(*atomic.Bool); ok {
		return shared
	}

	return new(atomic.Bool)
}
