//go:build integration

// Package skew_test runs the programs of this tree together with those of the latest release.
package skew_test

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/fault/cluster"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestMain(m *testing.M) {
	os.Exit(cluster.MainWithRelease(m)) //nolint:forbidigo // TestMain is the main of a test
}

// fleet is all that is upgraded, under load.
type fleet struct {
	*cluster.Run
	cluster *cluster.Cluster
	mesh    *cluster.Mesh
	load    *cluster.Load
	traffic *cluster.Traffic
	changes int // made by awaitPropagation
}

// TestUpgrade upgrades a mesh from the latest release in the order of docs/operations/upgrade.md,
// and downgrades it again, while clients write and requests pass through two proxies.
// No mix of versions loses a write or a request.
func TestUpgrade(t *testing.T) {
	older, newer := cluster.ReleasePrograms(), cluster.Programs()
	cluster.ParallelRow(t, func(r *cluster.Run) {
		f := &fleet{Run: r, cluster: cluster.New(r.T, cluster.Plan{Servers: 3, Prepare: func(s *cluster.Server) { s.Process.UsePrograms(older) }})}
		f.mesh = f.cluster.Mesh(older)
		f.load = f.cluster.Load(r.Random, 8, 150)
		f.traffic = f.mesh.Traffic(100)
		for range r.Rounds(1) {
			f.servers(newer)
			f.agents(newer)
			f.proxies(newer)
			f.handOver(newer)
			f.agents(older)
			f.handOver(newer)
			f.proxies(older)
			f.servers(older)
		}
		if sent := f.traffic.End(r.T); sent < 500 {
			r.Errorf("only %d requests were sent: this proves nothing", sent)
		}
		f.load.Check(r.T)
	})
}

// servers replaces the servers' programs, one server after the other, the leader
// last.
func (f *fleet) servers(programs string) {
	f.Helper()
	leader := f.cluster.Leader()
	for _, s := range append(f.cluster.Others(leader), leader) {
		s.Stop()
		s.Process.UsePrograms(programs)
		s.Start()
		s.Ready(30 * time.Second)
		f.load.NextAck(f.T, f.load.Now(), 15*time.Second)
		f.serve()
	}
}

func (f *fleet) agents(programs string) {
	f.Helper()
	for _, m := range []*cluster.Member{f.mesh.Web, f.mesh.API} {
		m.Agent.Stop()
		m.Agent.UsePrograms(programs)
		m.Agent.Launch()
		f.awaitPropagation()
		f.serve()
	}
}

// handOver replaces the proxies, which are new enough, beside agents of either version. No request is to be repeated.
func (f *fleet) handOver(programs string) {
	f.Helper()
	for _, m := range []*cluster.Member{f.mesh.Web, f.mesh.API} {
		if r := m.Run(filepath.Join(programs, "mesh-proxy"), "--restart", "--state", m.Path("proxy")); r.Code != 0 {
			f.Fatalf("hand over on %s: exit %d: %s", m.Name, r.Code, r.Stderr)
		}
		f.awaitPropagation()
		f.serve()
	}
}

// proxies restarts them as systemd does. What comes meanwhile waits in the agents'
// sockets.
func (f *fleet) proxies(programs string) {
	f.Helper()
	f.traffic.Repeat.Store(true)
	defer f.traffic.Repeat.Store(false)
	for _, m := range []*cluster.Member{f.mesh.Web, f.mesh.API} {
		m.Proxy.Process.Stop(f.T, 40*time.Second)
		m.Proxy.UsePrograms(programs)
		m.Proxy.Launch()
		f.awaitPropagation()
		f.serve()
	}
}

// awaitPropagation adds an intention that doesn't affect the traffic, and waits until both proxies
// have applied it. Only a host whose agent and proxy have reconnected can confirm that.
func (f *fleet) awaitPropagation() {
	f.Helper()

	f.changes++
	spec := fmt.Appendf(nil, `{"source": "unused-%d", "destination": "*", "action": "deny"}`, f.changes)
	request := client.ApplyRequest{Resources: []client.Resource{{Kind: client.KindIntention, Spec: spec}}}
	services := []catalog.Name{{Namespace: "default", Name: "web"}, {Namespace: "default", Name: "api"}}

	api := f.cluster.Leader().API()
	defer api.CloseIdleConnections()

	var result client.Result
	check.Retry(f.T, "the intention is stored", func() (err error) {
		result, err = api.Apply(f.Context(), request)
		return err
	})
	check.Retry(f.T, "both proxies apply the intention", func() error {
		progress, err := api.WaitRollout(f.Context(), result.Position, services, time.Second)
		if err != nil {
			return err
		}

		unserved := slices.ContainsFunc(progress.Services, func(s client.RolloutService) bool { return s.Applied == 0 })
		if !progress.Done || unserved {
			return fmt.Errorf("the progress is %+v", progress)
		}
		return nil
	})
}

// serve lets 40 requests pass through the current mix of versions.
func (f *fleet) serve() {
	f.Helper()
	f.traffic.More(f.T)
	f.traffic.More(f.T)
}
