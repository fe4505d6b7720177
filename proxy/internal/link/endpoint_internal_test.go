package link

import (
	"context"
	"errors"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/proxy/internal/waitq"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/proxy/multiplex"
)

// Each request waits for CPU time that never comes, while another link is idle.
func TestClaimedLinkIsNotAbandoned(t *testing.T) {
	for open, want := range map[int32]error{
		dedicatedRequestLinks - 1: errStarved,
		dedicatedRequestLinks:     waitq.ErrReused,
	} {
		synctest.Test(t, func(t *testing.T) {
			manager := &Manager{Compute: NewComputeSlots(0)}
			endpoint := manager.NewEndpoint(Target{})
			endpoint.requestLinks.Store(open)

			var got error
			pool := l7.NewPool(l7.PoolConfig{
				ConnectTimeout: time.Second,
				Shared:         multiplex.NewGroup(multiplex.GroupConfig{InFlight: func() int64 { return 1 }}),
				Dial: func(ctx context.Context) (net.Conn, error) {
					call := waitq.CallOf(ctx)
					call.Reuse = func() bool { return true }
					_, got = endpoint.choose(waitq.WithCall(ctx, call), HTTP1)

					return nil, net.ErrClosed
				},
			})

			request := pool.Forward(&l7.Exchange{Conn: &l7.ConnInfo{}})
			defer request.Close()
			_, _ = request.Head(nil) // the dial always fails

			if !errors.Is(got, want) {
				t.Errorf("with %d dedicated links: got %v, want %v", open, got, want)
			}
		})
	}
}
