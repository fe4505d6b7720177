//go:build integration

package e2e_test

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"

	"github.com/meshd/meshd/agent/agenttest"
	"github.com/meshd/meshd/agent/identity/leaf"
	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/dataplane"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/tests/testutil/check"
)

// stormSigner stands in for the servers, which sign nothing shorter than an hour.
type stormSigner struct {
	meshpb.MeshClient
	authority *agenttest.Authority
	life      time.Duration
	signed    atomic.Int64
}

func (s *stormSigner) Sign(_ context.Context, req *meshpb.SignRequest, _ ...grpc.CallOption) (*meshpb.SignResponse, error) {
	s.signed.Add(1)
	chain, err := s.authority.Sign(caMust(ca.PublicKeyFromCSR(req.GetCsr())), caMust(spiffe.Parse(req.GetId())), time.Now().Add(-ca.Backdate), time.Now().Add(s.life))
	return &meshpb.SignResponse{Chain: chain.DER()}, err
}

// stormPlan has services that each call the next one, through the mesh port.
func stormPlan(t *testing.T, services int, roots ca.Bundle) (plan proxy.Config, ids []spiffe.ID, sockets map[string]*os.File) {
	t.Helper()
	app := caMust(net.Listen("tcp", "127.0.0.1:0"))
	caServe(t, app, func(c net.Conn) { _, _ = io.Copy(c, c) })
	plan, sockets = proxy.Config{TrustDomain: agenttest.TrustDomain, Bundle: roots}, map[string]*os.File{}
	listen := func(spec proxy.Listener) {
		l := caMust(net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)}))
		sockets[spec.Name], spec.Address = caMust(l.File()), l.Addr().String()
		plan.Listeners = append(plan.Listeners, spec)
		t.Cleanup(func() { _, _ = l.Close(), sockets[spec.Name].Close() })
	}
	listen(proxy.Listener{Name: "mesh", Kind: proxy.ListenMesh})
	for i := range services {
		ids = append(ids, spiffe.Service(plan.TrustDomain, "default", fmt.Sprint("s", i)))
	}
	for i, id := range ids {
		sni, caller := proxy.ServerName("main", "one", id.Name, id.Namespace), ids[(i+1)%services]
		listen(proxy.Listener{Name: id.Name, Kind: proxy.ListenUpstream, Source: caller, Cluster: id.Name})
		plan.Inbounds = append(plan.Inbounds, proxy.Inbound{ServerName: sni, Service: id, Instance: "one", Port: "main", Protocol: catalog.ProtocolTCP, Local: app.Addr().String()})
		plan.Clusters = append(plan.Clusters, proxy.Cluster{
			Name: id.Name, Service: id, Port: "main", Protocol: catalog.ProtocolTCP,
			Endpoints: []proxy.Endpoint{{Instance: "one", Node: "vm", Address: plan.Listeners[0].Address, ServerName: sni}},
		})
		plan.Policies = append(plan.Policies, proxy.Policy{
			Service:    catalog.Name{Namespace: id.Namespace, Name: id.Name},
			Intentions: []intentions.Intention{{Source: caller.Name, Destination: id.Name, Action: intentions.Allow}},
		})
	}
	return plan, ids, sockets
}

// TestRenewalStorm runs the agent's certificate renewal and the data plane in this process. With FULL=1,
// 200 services have leaves of a minute: those of an hour under a clock that is 60 times as fast.
func TestRenewalStorm(t *testing.T) {
	t.Parallel()
	services, s := 20, &stormSigner{authority: caMust(agenttest.NewAuthority()), life: 30 * time.Second}
	if check.Full() {
		services, s.life = 200, time.Minute
	}
	log, roots := slog.New(slog.DiscardHandler), caMust(s.authority.Bundle())
	plan, ids, sockets := stormPlan(t, services, roots)
	plane := dataplane.New(dataplane.Config{Log: log, Registerer: prometheus.NewRegistry()})
	leaves := leaf.New(leaf.Config{
		Log: log, Dir: caMust(statedir.Open(t.TempDir() + "/leaves")), Bundle: func() ca.Bundle { return roots },
		Client: func() (meshpb.MeshClient, <-chan struct{}) { return s, nil },
	})
	leaves.Want(ids)
	var applied atomic.Int64
	apply := func(ctx context.Context) {
		keys := leaves.Services()
		if _, err := plane.Apply(ctx, plan, keys, sockets); err != nil && ctx.Err() == nil {
			t.Error(err)
		}
		applied.Store(int64(len(keys)))
	}
	var group sync.WaitGroup
	t.Cleanup(group.Wait)
	for _, run := range []func(context.Context) error{plane.Run, leaves.Run, changes.Follow(apply, leaves.Changed)} {
		group.Go(func() { _ = run(t.Context()) })
	}
	check.Within(t, check.Timeout, "every service has a leaf", func() string {
		if n := applied.Load(); n < int64(services) {
			return fmt.Sprint(n)
		}
		return ""
	})
	length, handshakes, failed := s.life*5/4, 0, 0 // beyond the end of every first leaf
	tick := time.NewTicker(check.Size(100*time.Millisecond, 10*time.Millisecond))
	defer tick.Stop()
	for end := time.Now().Add(length); (<-tick.C).Before(end); handshakes++ {
		c, err := net.Dial("tcp", plan.Listeners[1+handshakes%services].Address)
		if err == nil {
			err = caPing(c)
			_ = c.Close()
		}
		if err != nil {
			failed++
		}
	}
	renewed := s.signed.Load() - int64(services)
	t.Logf("%d services, leaves of %s, for %s: %d handshakes, %d failed; %d renewals, %.1f signatures a second",
		services, s.life, length, handshakes, failed, renewed, float64(renewed)/length.Seconds())
	if failed > 0 || renewed < int64(services) || renewed > int64(4*services) {
		t.Fail()
	}
}
