package leaf_test

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"github.com/meshd/meshd/agent/agenttest"
	"github.com/meshd/meshd/agent/identity/leaf"
	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/server/meshpb"
)

// choosy is a server that takes 2 ms for a request, and refuses those for which refuse has a reason.
type choosy struct {
	*signer
	refuse  func() meshpb.Reason
	refused int
}

func (c *choosy) Sign(ctx context.Context, req *meshpb.SignRequest, _ ...grpc.CallOption) (*meshpb.SignResponse, error) {
	<-time.After(2 * time.Millisecond)
	if reason := c.refuse(); reason != "" {
		c.refused++
		return nil, meshpb.Refuse(codes.ResourceExhausted, reason, "not now", time.Now())
	}
	return c.signer.Sign(ctx, req)
}

// fill runs a manager until it has the leaves of n services, and returns how often it announced a change.
func (b *bench) fill(n int, server *choosy, registering func() bool) (changes int) {
	m := leaf.New(leaf.Config{
		Log: slog.New(slog.DiscardHandler), Dir: b.dir, Bundle: func() ca.Bundle { return b.bundle }, Registering: registering,
		Client: func() (meshpb.MeshClient, <-chan struct{}) { return server, nil },
	})
	var ids []spiffe.ID
	for i := range n {
		ids = append(ids, spiffe.Service(agenttest.TrustDomain, "default", fmt.Sprint("s", i)))
	}
	m.Want(ids)
	if faulty := len(m.Faulty()); faulty != n {
		b.t.Errorf("%d identities without a leaf are faulty, want %d", faulty, n)
	}
	var running sync.WaitGroup
	defer running.Wait()
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	running.Go(func() { _ = m.Run(ctx) })
	for changed := m.Changed(); len(m.Services()) < n; changed = m.Changed() {
		<-changed
		changes++
	}
	if faulty := m.Faulty(); len(faulty) > 0 {
		b.t.Errorf("still faulty: %v", faulty)
	}
	return changes
}

func TestManyLeavesComeTogether(t *testing.T) {
	b := newBench(t)
	b.bubble(func() {
		if changes := b.fill(60, &choosy{signer: b.signer, refuse: func() meshpb.Reason { return "" }}, nil); changes > 4 {
			t.Errorf("%d changes for 60 leaves", changes)
		}
	})
}

// The pauses have jitter, and a leaf that is unlucky twice waits long. So the median of nine runs decides.
func TestLimitOfTheServersIsAwaited(t *testing.T) {
	var refusals []int
	var times []time.Duration
	for range 9 {
		b := newBench(t)
		b.bubble(func() {
			began, signed := time.Now(), 0
			server := &choosy{signer: b.signer, refuse: func() meshpb.Reason { // 20 at once, then 10 a second
				if signed >= 20+int(10*time.Since(began).Seconds()) {
					return meshpb.ReasonTooMany
				}
				signed++
				return ""
			}}
			b.fill(80, server, nil)
			refusals, times = append(refusals, server.refused), append(times, time.Since(began))
		})
	}
	slices.Sort(refusals)
	slices.Sort(times)
	if refusals[4] > 7 || times[4] > 8*time.Second {
		t.Errorf("%v refusals in %v; the limit allows all after 6 s", refusals, times)
	}
}

func TestRegistrationIsAwaited(t *testing.T) {
	b := newBench(t)
	b.bubble(func() {
		var registered atomic.Bool
		time.AfterFunc(1300*time.Millisecond, func() { registered.Store(true) })
		server := &choosy{signer: b.signer, refuse: func() meshpb.Reason {
			if registered.Load() {
				return ""
			}
			return meshpb.ReasonNotRegistered
		}}
		if b.fill(30, server, func() bool { return !registered.Load() }); server.refused != 1 {
			t.Errorf("%d refusals before the registration, want 1", server.refused)
		}
	})
}

func TestNewServiceCostsOneRequest(t *testing.T) {
	b := newBench(t)
	b.bubble(func() {
		var registered atomic.Bool

		server := &choosy{signer: b.signer, refuse: func() meshpb.Reason {
			if registered.Load() {
				return ""
			}
			return meshpb.ReasonNotRegistered
		}}
		m := leaf.New(leaf.Config{
			Log: slog.New(slog.DiscardHandler), Dir: b.dir, Bundle: func() ca.Bundle { return b.bundle },
			Client:      func() (meshpb.MeshClient, <-chan struct{}) { return server, nil },
			Registering: func() bool { return !registered.Load() },
		})

		var running sync.WaitGroup
		defer running.Wait()

		ctx, cancel := context.WithCancel(context.Background())
		defer cancel()

		running.Go(func() { _ = m.Run(ctx) })

		ids := []spiffe.ID{spiffe.Service(agenttest.TrustDomain, "default", "new")}
		m.Want(ids)
		time.Sleep(10 * time.Millisecond)

		registered.Store(true)
		m.Retry()
		time.Sleep(10 * time.Millisecond)

		if m.Leaf(ids[0]) == nil || server.refused != 0 {
			t.Errorf("got %v after %d refusals, want a certificate as soon as the service is registered", m.Status(), server.refused)
		}

		changed := m.Changed()
		m.Want(ids)
		m.Retry()
		synctest.Wait()

		if changed != m.Changed() {
			t.Error("the same identities were announced as a change")
		}
	})
}
