package link

import (
	"context"
	"testing"
	"testing/synctest"
	"time"
)

func TestTurnstileNeverHoldsADialForLong(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var stile turnstile

		timePass := func(timeout time.Duration) time.Duration {
			ctx, cancel := context.WithTimeout(t.Context(), timeout)
			defer cancel()

			start := time.Now()
			stile.pass(ctx)

			return time.Since(start)
		}

		if took := timePass(time.Hour); took != 0 {
			t.Errorf("in an idle process, it took %s", took)
		}

		for range cap(stile.passing) { // these get no CPU time
			stile.passing <- struct{}{}
		}

		if took := timePass(time.Hour); took != maxTurnstileWait {
			t.Errorf("under overload, it took %s, want %s", took, maxTurnstileWait)
		}

		if took := timePass(time.Millisecond); took != time.Millisecond {
			t.Errorf("with a deadline in 1 ms, it took %s", took)
		}
	})
}
