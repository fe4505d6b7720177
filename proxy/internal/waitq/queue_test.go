package waitq_test

import (
	"context"
	"errors"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/proxy/internal/waitq"
)

const (
	forever = 24 * time.Hour
	// serviceInterval gives the simulated server a capacity of 100 calls per second.
	serviceInterval = 10 * time.Millisecond
	responseTime    = 200 * time.Millisecond
)

// scriptedClient is a stand-in for a client's socket.
type scriptedClient struct{ lastData, closedAt time.Time }

func clientThatClosesAfter(wait time.Duration) scriptedClient {
	return scriptedClient{lastData: time.Now(), closedAt: time.Now().Add(wait)}
}

func (c scriptedClient) Closed() bool { return !time.Now().Before(c.closedAt) }

func (c scriptedClient) Silence() (sinceData, sincePacket time.Duration, ok bool) {
	return max(time.Since(c.lastData), 0), max(time.Since(c.closedAt), 0), true
}

// server serves a queue at a fixed rate.
type server struct {
	queue       waitq.Queue
	pausedUntil atomic.Pointer[time.Time]
	calls       sync.WaitGroup
	dropped     atomic.Int32
}

func startServer(t *testing.T) *server {
	t.Helper()

	s := &server{}
	s.pause(0)

	go func() {
		for t.Context().Err() == nil {
			time.Sleep(serviceInterval)

			if time.Now().After(*s.pausedUntil.Load()) {
				s.queue.Serve()
			}
		}
	}()

	t.Cleanup(func() { time.Sleep(2 * serviceInterval) })

	return s
}

func (s *server) pause(d time.Duration) { s.pausedUntil.Store(new(time.Now().Add(d))) }

// call reports whether a client gets its response before its timeout. The call stays in the queue either way.
func (s *server) call(timeout time.Duration) bool {
	waiter := &waitq.Waiter{Client: clientThatClosesAfter(timeout)}
	responded := make(chan struct{})

	s.calls.Go(func() {
		err := s.queue.Join(waiter).Await(context.Background(), waitq.Call{Waiter: waiter})
		if err != nil {
			s.dropped.Add(1)
			return
		}

		time.Sleep(responseTime)
		close(responded)
	})

	select {
	case <-responded:
		return true
	case <-time.After(timeout):
		return false
	}
}

// offer starts calls at a fixed rate, and returns the counter of those that succeed.
func (s *server) offer(perSecond int, duration, timeout time.Duration) *atomic.Int32 {
	succeeded := &atomic.Int32{}

	for range perSecond * int(duration.Seconds()) {
		s.calls.Go(func() {
			if s.call(timeout) {
				succeeded.Add(1)
			}
		})
		time.Sleep(time.Second / time.Duration(perSecond))
	}

	return succeeded
}

// runPool runs workers that make one call after another, and returns how many of those that start after settleTime time out.
func (s *server) runPool(workers int, timeout, settleTime, duration time.Duration) int32 {
	var timedOut atomic.Int32
	var pool sync.WaitGroup

	start := time.Now()
	for range workers {
		pool.Go(func() {
			time.Sleep(rand.N(time.Second))

			for time.Since(start) < duration {
				counts := time.Since(start) >= settleTime
				if !s.call(timeout) && counts {
					timedOut.Add(1)
				}
			}
		})
	}

	pool.Wait()

	return timedOut.Load()
}

func TestOverloadKeepsGoodputAndDeliversEverything(t *testing.T) {
	for _, perSecond := range []int{110, 150, 250} {
		synctest.Test(t, func(t *testing.T) {
			const timeout = 2 * time.Second

			s := startServer(t)
			s.offer(perSecond, 25*time.Second, timeout)
			during := s.offer(perSecond, 10*time.Second, timeout)
			after := s.offer(50, 10*time.Second, timeout)
			s.calls.Wait()

			if during.Load() < 850 || after.Load() < 480 || s.dropped.Load() > 0 {
				t.Errorf("at %d/s: %d of 1000 possible calls succeeded in the spike, %d of 500 after it, and %d were dropped",
					perSecond, during.Load(), after.Load(), s.dropped.Load())
			}
		})
	}
}

// Each of 300 workers waits 3 s for its turn.
func TestFixedPoolIsServedInTurn(t *testing.T) {
	const timeout = 4 * time.Second

	for name, test := range map[string]struct {
		disturb    func(*server)
		settleTime time.Duration
	}{
		"alone":                     {disturb: func(*server) {}},
		"next to impatient clients": {disturb: func(s *server) { s.offer(5, 30*time.Second, time.Second) }},
		"after all have timed out":  {disturb: func(s *server) { s.pause(5 * time.Second) }, settleTime: 15 * time.Second},
	} {
		synctest.Test(t, func(t *testing.T) {
			s := startServer(t)
			s.calls.Go(func() { test.disturb(s) })

			if timedOut := s.runPool(300, timeout, test.settleTime, 40*time.Second); timedOut > 0 {
				t.Errorf("%s: %d calls timed out", name, timedOut)
			}

			s.calls.Wait()
		})
	}
}

func TestOnlyStaleRequestsAreShed(t *testing.T) {
	for name, test := range map[string]struct {
		http                     bool
		lastData, closed, queued time.Duration
		alone                    bool
		want                     error
	}{
		"request that timed out": {http: true, closed: 3 * time.Second, queued: 5 * time.Second, want: waitq.ErrShed},
		"session that timed out": {closed: 3 * time.Second, queued: time.Hour},
		"still waiting":          {http: true, closed: forever, queued: time.Hour},
		"sent and closed":        {http: true, closed: time.Millisecond, queued: time.Hour},
		"sent slowly and closed": {http: true, lastData: 3 * time.Second, closed: 3 * time.Second, queued: time.Hour},
		"short wait":             {http: true, closed: 3 * time.Second, queued: 4 * time.Second},
		"no other call":          {http: true, closed: 3 * time.Second, queued: time.Hour, alone: true},
	} {
		synctest.Test(t, func(t *testing.T) {
			var queue waitq.Queue

			client := scriptedClient{lastData: time.Now().Add(test.lastData), closedAt: time.Now().Add(test.closed)}
			waiter := &waitq.Waiter{Client: client, IsHTTP: test.http}

			result := make(chan error)
			go func() { result <- queue.Join(waiter).Await(t.Context(), waitq.Call{Waiter: waiter}) }()
			time.Sleep(test.queued)

			if !test.alone {
				queue.Join(nil)
			}

			queue.Serve()
			queue.Serve()

			if err := <-result; !errors.Is(err, test.want) {
				t.Errorf("%s: got %v, want %v", name, err, test.want)
			}
		})
	}
}

func TestCallKeepsItsSeniorityInAnotherQueue(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var first, second waitq.Queue

		senior := &waitq.Waiter{}
		first.Join(senior).Leave()
		time.Sleep(time.Second)

		newer := second.Join(nil)
		older := second.Join(senior)
		second.Serve()

		if !older.Leave() || newer.Leave() {
			t.Error("the newer call was served first")
		}
	})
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
				if err := slots.Join(nil).Await(t.Context(), call); !errors.Is(err, want) {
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
