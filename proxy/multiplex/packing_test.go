package multiplex_test

import (
	"errors"
	"runtime"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/proxy/multiplex"
	"github.com/meshd/meshd/proxy/sock"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestGroupPacksOnlyWhileRequestsQueue(t *testing.T) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	synctest.Test(t, func(t *testing.T) {
		p := newPair(t, echo)
		request := func() {
			if c := p.TakePacked(); c != nil {
				exchange(t, c, "request")
				c.Release()
			}
		}
		oneByOne := func() {
			for range 200 {
				request()
				synctest.Wait()
			}
		}
		p.inFlight.Store(100) // as with a slow application
		if oneByOne(); p.dials.Load() != 0 {
			t.Error("requests that never meet started a link")
		}
		for range 10 {
			var burst sync.WaitGroup
			for range 64 {
				burst.Go(request)
			}
			burst.Wait()
			synctest.Wait()
		}
		if !multiplex.Packing(p.Group) || p.dials.Load() != 1 {
			t.Errorf("after requests have queued: packing is %v, with %d dials", multiplex.Packing(p.Group), p.dials.Load())
		}
		if oneByOne(); multiplex.Packing(p.Group) {
			t.Error("the group keeps packing although nothing is batched")
		}
		<-time.After(time.Minute)
		check.NoError(t, <-p.ended) // the idle link is closed
	})
}

func TestNoSpareChannelsWhileRequestsWaitToOpenOne(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newPair(t, echo)

		p.queued.Store(1)
		if p.tryTake() != nil {
			t.Error("a spare channel bypassed the limit on attempts")
		}

		p.queued.Store(0)
		if p.tryTake() == nil {
			t.Error("got no channel after the queue had emptied")
		}
	})
}

func TestDrainLetsExchangesFinish(t *testing.T) {
	for name, drain := range map[string]func(*pair){
		"the destination drains": func(p *pair) { p.remote.Drain() },
		"the group is closed":    func(p *pair) { p.Close() },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				p := newPair(t, echo)
				busy, idle := p.take(), p.take()
				idle.Release()
				drain(p)
				synctest.Wait()
				if p.TakeIdle() != nil || p.TakePacked() != nil {
					t.Error("a draining link got another request")
				}
				exchange(t, busy, "still works")
				busy.Release()
				check.NoError(t, <-p.ended)
				if len(p.paused) > 0 {
					t.Errorf("a routine close was reported: %v", <-p.paused)
				}
			})
		})
	}
}

func TestRefusedChannelGetsNoRequest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newPair(t, func(*multiplex.Channel) {})
		if p.tryTake() != nil || len(p.paused) != 1 || p.dials.Load() != 1 {
			t.Errorf("want no channel, one pause and one dial; got %d pauses and %d dials", len(p.paused), p.dials.Load())
		}
		check.NoError(t, <-p.ended)
	})
}

func TestLossEndsPacking(t *testing.T) {
	for name, sender := range map[string]func(*pair) *wire{
		"requests":  func(p *pair) *wire { return p.near },
		"responses": func(p *pair) *wire { return p.far },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				p := newPair(t, echo)
				c := p.take()
				after := func(stats sock.PathStats) {
					sender(p).stats.Store(&stats)
					<-time.After(time.Second)
					exchange(t, c, "request")
					synctest.Wait()
				}
				if after(sock.PathStats{Sent: 100_000, Lost: 10}); len(p.paused) > 0 {
					t.Fatalf("a loss of 0.01%% ended packing: %v", <-p.paused)
				}
				if after(sock.PathStats{Sent: 100_500, Lost: 15}); len(p.paused) == 0 || !errors.Is(<-p.paused, multiplex.ErrLossy) {
					t.Fatal("a loss of 1% wasn't detected")
				}
				c.Release()
				check.NoError(t, <-p.ended)
				<-time.After(4 * time.Minute)
				if p.tryTake() != nil || p.dials.Load() != 1 {
					t.Error("the group tried again too early")
				}
				<-time.After(time.Minute)
				if p.tryTake(); p.dials.Load() != 2 {
					t.Errorf("%d dials after the pause, want 2", p.dials.Load())
				}
			})
		})
	}
}
