package link

import (
	"testing"
	"testing/synctest"

	"github.com/meshd/meshd/ca/spiffe"
)

func TestServicesTakeTurnsAndFinishBeforeTheyStart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		type dial struct {
			service string
			next    step
		}

		slots, served := NewComputeSlots(0), make(chan dial, 4)
		dials := []dial{{"busy", stepConnect}, {"busy", stepHello}, {"busy", stepFinish}, {"quiet", stepConnect}}

		for _, d := range dials {
			go func() {
				if err := slots.acquire(t.Context(), spiffe.ID{Name: d.service}, d.next); err != nil {
					t.Error(err)
				}
				served <- d
			}()
			synctest.Wait()
		}

		for _, want := range []int{2, 3, 1, 0} {
			slots.release()
			synctest.Wait()

			if got := <-served; got != dials[want] || len(served) > 0 {
				t.Errorf("served %v and %d more, want only %v", got, len(served), dials[want])
			}
		}
	})
}
