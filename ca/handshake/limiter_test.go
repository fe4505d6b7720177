package handshake_test

import (
	"net"
	"net/netip"
	"slices"
	"sync"
	"testing"
	"testing/synctest"

	"github.com/meshd/meshd/ca/handshake"
)

func TestHostsTakeTurns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		limiter := handshake.NewLimiter(1)
		busy, quiet := netip.MustParseAddr("192.0.2.1"), netip.MustParseAddr("192.0.2.2")

		first := limiter.Turn(busy)
		first.Take()

		var served []netip.Addr
		for _, host := range []netip.Addr{busy, busy, busy, quiet} {
			go func() {
				turn := limiter.Turn(host)
				turn.Take()
				served = append(served, host)
				turn.End()
			}()
			synctest.Wait()
		}

		first.End()
		synctest.Wait()

		want := []netip.Addr{busy, quiet, busy, busy}
		if !slices.Equal(served, want) {
			t.Errorf("served %v, want %v", served, want)
		}
	})
}

// TestLimiter: of many connections whose first message has arrived, as many go on as there are slots. One that waits for its peer
// holds none, and one that has answered needs none.
func TestLimiter(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const crowd, slots = 50, 3
		limiter := handshake.NewLimiter(slots)
		var mu sync.Mutex
		computing, answered := 0, 0
		goOn := make(chan struct{})
		var peers []net.Conn
		var group sync.WaitGroup
		for range crowd {
			ours, theirs := net.Pipe()
			peers = append(peers, theirs)
			conn := limiter.Conn(ours)
			group.Go(func() {
				b := make([]byte, 1)
				if _, err := conn.Read(b); err != nil {
					t.Error(err)
				}
				mu.Lock()
				computing++
				mu.Unlock()
				<-goOn
				mu.Lock()
				computing--
				answered++
				mu.Unlock()
				if _, err := conn.Write(b); err != nil {
					t.Error(err)
				}
				for range 2 { // it waits for no slot, and gives none back
					if n, err := conn.Read(b); n != 0 || err == nil {
						t.Errorf("of a closed connection: %d, %v", n, err)
					}
				}
				conn.End()
			})
		}
		look := func(what string, wantComputing, wantAnswered int) {
			t.Helper()
			synctest.Wait()
			mu.Lock()
			defer mu.Unlock()
			if computing != wantComputing || answered != wantAnswered {
				t.Errorf("%s: %d compute, %d have answered; want %d and %d", what, computing, answered, wantComputing, wantAnswered)
			}
		}
		look("no peer has sent anything", 0, 0)
		for _, peer := range peers {
			group.Go(func() {
				b := []byte{1}
				_, err := peer.Write(b)
				if _, err2 := peer.Read(b); err != nil || err2 != nil {
					t.Error(err, err2)
				}
				_ = peer.Close()
			})
		}
		look("all have", slots, 0)
		goOn <- struct{}{}
		look("one has answered", slots, 1)
		close(goOn)
		look("all have answered", 0, crowd)
		group.Wait()
	})
}
