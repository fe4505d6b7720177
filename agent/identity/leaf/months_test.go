package leaf_test

import (
	"context"
	"crypto/x509"
	"errors"
	"log/slog"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/meshd/meshd/agent/identity/leaf"
	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/builtin"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/tests/testutil/check"
)

// servers stands in for the way to the servers. The authority behind it is the real one.
type servers struct {
	meshpb.MeshClient
	authority atomic.Pointer[builtin.Authority] // nil while they are away
	signed    atomic.Int64
}

func (s *servers) Sign(ctx context.Context, req *meshpb.SignRequest, _ ...grpc.CallOption) (*meshpb.SignResponse, error) {
	authority := s.authority.Load()
	if authority == nil {
		return nil, errors.New("away")
	}
	s.signed.Add(1)
	chain, err := authority.Sign(ctx, ca.SignRequest{ID: check.Must(spiffe.Parse(req.GetId())), PublicKey: check.Must(ca.PublicKeyFromCSR(req.GetCsr()))})
	return &meshpb.SignResponse{Chain: chain.DER()}, err
}

// Every outage begins at the worst moment, just before a renewal, and the agent restarts in it.
func TestNinetyDays(t *testing.T) {
	t.Parallel()
	dir := newBench(t).dir
	synctest.Test(t, func(t *testing.T) {
		const day = 24 * time.Hour
		// The intermediate becomes due at an age of 182.5 days, which is before the last outage.
		age, length, betweenOutages := 150*day, 90*day, 9*day
		if testing.Short() {
			age, length, betweenOutages = 182*day, 3*day, day
		}

		key, s, ids := ca.GenerateClusterKey(), &servers{}, []spiffe.ID{web, api, node}
		stored := check.Must(builtin.Create(key, web.TrustDomain, time.Now().Add(-age)))
		authority := check.Must(builtin.Open(stored, key, builtin.Config{}))
		roots := check.Must(authority.Roots(t.Context()))
		s.authority.Store(authority)
		var m *leaf.Manager
		stop := func() {}
		restart := func() {
			stop()
			m = leaf.New(leaf.Config{
				Log: slog.New(slog.DiscardHandler), Dir: dir, Bundle: func() ca.Bundle { return roots },
				Client: func() (meshpb.MeshClient, <-chan struct{}) { return s, nil },
			})
			check.Must(0, m.Load())
			m.Want(ids)
			ctx, cancel := context.WithCancel(t.Context())
			stop = cancel
			go func() { _ = m.Run(ctx) }()
			synctest.Wait()
		}
		least, seen, issuers := day, map[*ca.Leaf]bool{}, map[ca.Hash]bool{}
		pass := func(d time.Duration) {
			for end := time.Now().Add(d); time.Now().Before(end); synctest.Wait() {
				for _, id := range ids {
					l := m.Leaf(id)
					if l == nil || time.Until(l.NotAfter()) <= time.Minute {
						t.Fatalf("at %s, %s has %v", time.Now(), id, l)
					}
					if least = min(least, time.Until(l.NotAfter())); !seen[l] {
						if _, _, err := ca.VerifyPeer(roots, l.Chain().DER(), time.Now(), x509.ExtKeyUsageClientAuth, ca.Expect(id)); err != nil {
							t.Fatal(err)
						}
						seen[l], issuers[ca.KeyOf(l.Chain()[1])] = true, true
					}
				}
				<-time.After(min(time.Minute, time.Until(end)))
			}
		}
		restart()
		began, outages := time.Now(), 0
		for ; time.Since(began) < length; outages++ {
			pass(betweenOutages)
			pass(time.Until(m.Status()[0].RenewAt) - time.Second)
			s.authority.Store(nil)
			pass(5 * time.Hour)
			restart()
			pass(5 * time.Hour)
			renewed, _, err := builtin.Renew(stored, key, time.Now())
			stored = check.Must(renewed, err)
			s.authority.Store(check.Must(builtin.Open(stored, key, builtin.Config{})))
		}
		t.Logf("%d days, %d outages of 10 h, %d leaves of %d intermediates: no gap; the least life left was %s",
			time.Since(began)/day, outages, s.signed.Load(), len(issuers), least.Round(time.Minute))
		if len(issuers) != 2 {
			t.Error("the intermediate was not replaced once")
		}
	})
}
