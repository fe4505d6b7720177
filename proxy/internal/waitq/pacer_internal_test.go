package waitq

import (
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

func TestLanesTakeTurns(t *testing.T) {
	const flood = 10_000

	var backlog Backlog
	var pending sync.WaitGroup

	pacer := Pacer{pacing: true} // the test starts the batches
	busy, quiet := Lane{Listener: "busy"}, Lane{Listener: "quiet"}

	pending.Add(flood + 1)
	for range flood {
		pacer.Enqueue(&Waiter{Backlog: &backlog, Lane: busy}, pending.Done)
	}

	pacer.Enqueue(&Waiter{Backlog: &backlog, Lane: quiet}, pending.Done)
	pacer.startBatch(2)

	if backlog.Len(busy) != flood-1 || backlog.Len(quiet) != 0 {
		t.Errorf("after two starts, %d busy and %d quiet connections are waiting", backlog.Len(busy), backlog.Len(quiet))
	}

	pacer.startBatch(flood)
	pending.Wait()

	if backlog.Total() != 0 || !pacer.Admit() {
		t.Errorf("the pacer is still active, with %d connections", backlog.Total())
	}
}

func TestOnlyLastingPacingCountsAsBehind(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		pacer := Pacer{pacing: true, pacingFrom: time.Now()}
		for range 2 {
			pacer.Enqueue(&Waiter{}, func() {})
		}

		if pacer.startBatch(1); pacer.Behind() {
			t.Error("a burst counts as a shortage of CPU time")
		}

		time.Sleep(2 * maxBurst)
		if pacer.startBatch(1); !pacer.Behind() {
			t.Error("the shortage has ended as soon as no connection was waiting")
		}

		time.Sleep(shortageLifetime)
		if pacer.Behind() {
			t.Error("the shortage doesn't end")
		}
	})
}

func TestBatchesGrowWithOtherWork(t *testing.T) {
	const connections = 800

	for roundTime, wantRounds := range map[time.Duration]int64{0: connections / minBatch, 100 * startInterval: connections / 100} {
		var readings atomic.Int64
		var pending sync.WaitGroup

		pacer := Pacer{pacing: true, CPUTime: func() time.Duration { return time.Duration(readings.Add(1)) * roundTime }}

		pending.Add(connections)
		for range connections {
			pacer.Enqueue(&Waiter{}, pending.Done)
		}

		pacer.drain()
		pending.Wait()

		if rounds := readings.Load() / 2; rounds != wantRounds {
			t.Errorf("with %s of other work per round: took %d rounds, want %d", roundTime, rounds, wantRounds)
		}
	}
}
