package waitq_test

import (
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/proxy/internal/waitq"
)

func TestOrder(t *testing.T) {
	for waited, want := range map[time.Duration][]int{
		0:           {0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15},
		time.Second: {0, 25, 26, 27, 28, 29, 30, 31, 32, 33, 34, 35, 36, 37, 38, 39},
	} {
		synctest.Test(t, func(t *testing.T) {
			var queue waitq.Queue

			tickets := make([]*waitq.Ticket, 40)
			for i := range tickets {
				tickets[i] = queue.Join(time.Now())
			}

			time.Sleep(waited)
			for range want {
				queue.Serve()
			}

			var served []int
			for i, ticket := range tickets {
				if ticket.Leave() {
					served = append(served, i)
				}
			}

			if !slices.Equal(served, want) {
				t.Errorf("after %s: served %v, want %v", waited, served, want)
			}
		})
	}
}

func TestFreedLinkSkipsClientsThatLeft(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var slots, freed waitq.Queue
		idle := make(chan struct{}, 1)

		for _, want := range []error{waitq.ErrClientLeft, waitq.ErrReused} {
			call := waitq.Call{
				Freed: &freed,
				Reuse: func() bool { return len(idle) > 0 },
				Left:  func() bool { return errors.Is(want, waitq.ErrClientLeft) },
			}

			go func() {
				if err := slots.Join(time.Now()).Await(t.Context(), call); !errors.Is(err, want) {
					t.Errorf("got %v, want %v", err, want)
				}
			}()
			synctest.Wait()
		}

		idle <- struct{}{}
		freed.Serve()
		synctest.Wait()

		if freed.Len() != 0 {
			t.Errorf("%d calls are still waiting", freed.Len())
		}
	})
}
