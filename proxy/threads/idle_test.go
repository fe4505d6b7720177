package threads_test

import (
	"runtime"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/proxy/threads"
)

func TestNarrowWhileIdle(t *testing.T) {
	t.Setenv("GOMAXPROCS", "")
	runtime.SetDefaultGOMAXPROCS()
	all := runtime.GOMAXPROCS(0)

	synctest.Test(t, func(t *testing.T) {
		expect := func(when string, wait time.Duration, want int) {
			<-time.After(wait)
			synctest.Wait()

			if got := runtime.GOMAXPROCS(0); got != want {
				t.Errorf("%s: %d threads, want %d", when, got, want)
			}
		}

		var work changes.Signal
		go threads.NarrowWhileIdle(t.Context(), work.Next)
		expect("idle", time.Minute, 1)

		work.Announce()
		expect("after a signal", 0, all)
		expect("idle again", time.Minute, 1)

		for start := threads.CPUTime(); threads.CPUTime()-start < 30*time.Millisecond; {
			runtime.Gosched()
		}
		expect("after work without a signal", changes.IdleInterval, all)
	})
}
