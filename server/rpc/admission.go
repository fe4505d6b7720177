package rpc

import (
	"context"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// admissionWait is how long an agent waits for a slot before it should try another server.
	admissionWait = 5 * time.Second
	// admissionHold is the longest that a stream holds its slot, however slowly its agent reads.
	admissionHold = 2 * time.Second
)

// admission limits how many streams start concurrently. When a whole fleet connects at once, the initial syncs must not delay heartbeats
// with agents or other servers.
type admission struct {
	turns   chan struct{}
	waiting atomic.Int64
}

func newAdmission(at int) *admission { return &admission{turns: make(chan struct{}, at)} }

// enter waits for a slot, and reports whether it got one in time. The slot is released by leave, which may be called more than once, or
// automatically after admissionHold.
func (a *admission) enter(ctx context.Context) (leave func(), ok bool) {
	a.waiting.Add(1)
	defer a.waiting.Add(-1)
	timer := time.NewTimer(admissionWait)
	defer timer.Stop()
	select {
	case a.turns <- struct{}{}:
	case <-timer.C:
		return nil, false
	case <-ctx.Done():
		return nil, false
	}
	done := sync.OnceFunc(func() { <-a.turns })
	late := time.AfterFunc(admissionHold, done)
	return func() { late.Stop(); done() }, true
}

// cpuTurns limits how many goroutines do CPU-heavy work at a time. The others wait outside the scheduler's run queue, so urgent
// work, such as heartbeats between servers, gets a processor within milliseconds while a whole fleet connects.
type cpuTurns chan struct{}

// run calls f, which must not block, when a turn is free.
func (c cpuTurns) run(f func()) {
	c <- struct{}{}
	defer func() { <-c }()
	f()
}
