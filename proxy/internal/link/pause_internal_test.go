package link

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestPauseDetector(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var pauses pauseDetector

		start := time.Now()
		pauses.begin()
		defer pauses.end()

		time.Sleep(time.Minute)
		synctest.Wait()

		if pauses.pausedSince(start) {
			t.Error("waiting for the network counts as a pause")
		}

		pauses.timer.Reset(5 * time.Second) // a stand-in for SIGSTOP

		time.Sleep(4 * time.Second)
		if !pauses.pausedSince(start) {
			t.Error("an attempt that resumes before the next check misses the pause")
		}

		time.Sleep(2 * time.Second)
		if !pauses.pausedSince(start) || pauses.pausedSince(time.Now()) {
			t.Error("the pause must count for the attempts that started before it, and for no others")
		}
	})
}
