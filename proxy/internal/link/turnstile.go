package link

import (
	"context"
	"runtime"
	"sync"
	"time"
)

// maxTurnstileWait covers a burst. Under a lasting overload, dials must not pile up behind a turnstile while their timeouts run.
const maxTurnstileWait = 250 * time.Millisecond

// turnstile lets handshakes that have a response finish before more of them start. In the scheduler's queue, a burst of new dials
// would go first, and every call of the burst would take almost as long as the last. It is safe for concurrent use, and the zero
// value is ready.
type turnstile struct {
	once    sync.Once
	passing chan struct{} // has a value for each goroutine that is in the scheduler's queue
}

// pass returns once the goroutines that are already runnable have had their turn. The others that want to pass wait in order.
func (t *turnstile) pass(ctx context.Context) {
	t.once.Do(func() { t.passing = make(chan struct{}, runtime.GOMAXPROCS(0)) })

	select {
	case t.passing <- struct{}{}:
		runtime.Gosched()
		<-t.passing
	case <-time.After(maxTurnstileWait):
	case <-ctx.Done():
	}
}
