package link

import (
	"context"
	"errors"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/proxy/internal/waitq"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/multiplex"
)

// A request waits for CPU time that never comes. Meanwhile, another link becomes idle.
func TestClaimedLinkIsNotAbandoned(t *testing.T) {
	for multiplexes, want := range map[bool]error{false: waitq.ErrReused, true: errStarved} {
		synctest.Test(t, func(t *testing.T) {
			manager := &Manager{Compute: NewComputeSlots(0)}
			endpoint := manager.NewEndpoint(Target{Bulk: &multiplex.BulkMeter{}, InFlight: func() int64 { return 1 }})
			endpoint.Requests = endpoint.newGroup(false)

			var freed waitq.Queue
			var idle atomic.Bool
			result := make(chan error, 1)
			pool := l7.NewPool(l7.PoolConfig{
				ConnectTimeout: time.Second,
				Shared:         endpoint.Requests,
				Dial: func(ctx context.Context) (net.Conn, error) {
					_, err := endpoint.choose(waitq.WithCall(ctx, waitq.Call{Freed: &freed, Reuse: idle.Load}), HTTP1)
					result <- err

					return nil, net.ErrClosed
				},
			})

			go func() {
				request := pool.Forward(&l7.Exchange{Conn: &l7.ConnInfo{}})
				defer request.Close()
				_, _ = request.Head(nil) // the dial always fails
			}()
			synctest.Wait()

			if multiplexes {
				endpoint.Requests.Reserve()
			}
			next := freed.Join(nil)
			idle.Store(true)
			freed.Serve()

			if got := <-result; !errors.Is(got, want) {
				t.Errorf("multiplexes=%t: got %v, want %v", multiplexes, got, want)
			}
			if offered := next.Leave(); offered != multiplexes {
				t.Errorf("multiplexes=%t: the next call was offered the idle link: %t", multiplexes, offered)
			}
		})
	}
}
