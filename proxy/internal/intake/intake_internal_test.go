package intake

import (
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/proxy/internal/waitq"
)

func TestBurstLosesNothing(t *testing.T) {
	var pacer Pacer
	var pending sync.WaitGroup

	for range waitq.ShedLength {
		pending.Add(1)
		pacer.Start(pending.Done, func() {
			t.Error("a connection was refused")
			pending.Done()
		})
	}

	pending.Wait()
}

func TestLastingBacklogStartsTheNewestAndShedsTheOldest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const count = 2 * waitq.ShedLength

		pacer := Pacer{pacing: true} // the test starts the batches
		served, refused := make(chan int, count), make(chan int, count)
		arrive := func(id int) { pacer.Start(func() { served <- id }, func() { refused <- id }) }

		for id := range count {
			arrive(id)
		}

		pacer.startBatch(1)
		if id := <-served; id != 0 || len(refused) > 0 {
			t.Errorf("in a burst: started %d, and refused %d connections", id, len(refused))
		}

		time.Sleep(waitq.ShedAge)
		arrive(count)
		pacer.startBatch(1)

		if started, shed := <-served, <-refused; started != count || shed != 1 || len(refused) > 0 {
			t.Errorf("with a backlog: started %d, and refused %d and %d more", started, shed, len(refused))
		}
	})
}
