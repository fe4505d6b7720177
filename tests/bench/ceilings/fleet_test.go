// Package ceilings_test runs fleet-wide operations against real servers with simulated hosts: 5,000 of them with FULL=1.
package ceilings_test

import (
	"flag"
	"fmt"
	"sync"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/tests/bench/agents"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
)

var (
	hosts = flag.Int("hosts", check.Size(20, 5000), "number of simulated hosts")
	// One server is the worst case for the limits that apply per server.
	servers = flag.Int("servers", 1, "number of servers")

	// everywhere runs on every host, and every host calls common.
	everywhere = catalog.Name{Namespace: catalog.DefaultNamespace, Name: "svc-00000"}
	common     = catalog.Name{Namespace: catalog.DefaultNamespace, Name: agents.Common}
)

const concurrentHosts = 64

func TestMain(m *testing.M) { meshtest.Main(m) }

// fleet is a mesh that all subtests share, because a large one takes minutes to create.
type fleet struct {
	cluster *meshtest.Mesh
	api     *client.Client
	mesh    *agents.Mesh
	agents  *agents.Fleet
	views   []*view.View
}

func startFleet(t *testing.T) *fleet {
	t.Helper()

	f := &fleet{cluster: meshtest.Start(t, meshtest.Config{Servers: *servers})}
	f.api = f.cluster.Servers[0].API

	var addresses []string
	for _, server := range f.cluster.Servers {
		addresses = append(addresses, server.Address())
	}

	ctx, started := t.Context(), time.Now()
	f.mesh = agents.NewMesh(agents.Size{Agents: *hosts, Services: 1, Instances: *hosts}, f.api, addresses)
	check.NoError(t, f.mesh.Join(ctx))
	t.Logf("joined after %s", time.Since(started))

	f.agents = f.mesh.Fleet()
	f.views = f.agents.Views()

	var running sync.WaitGroup
	t.Cleanup(running.Wait)
	running.Go(func() { _ = f.agents.RunInTurns(ctx, concurrentHosts) })
	running.Go(func() { f.agents.SimulateProxies(ctx) })

	check.NoError(t, f.agents.AwaitConnected(ctx))
	check.NoError(t, f.mesh.Register(ctx, f.agents))
	check.NoError(t, f.mesh.Allow(ctx))
	t.Logf("registered after %s", time.Since(started))
	return f
}

// onEveryHost makes a call over each host's connection, and returns the first error.
func (f *fleet) onEveryHost(call func(host int, server meshpb.MeshClient) error) error {
	var group errgroup.Group
	group.SetLimit(concurrentHosts)

	for i, host := range f.views {
		group.Go(func() error {
			connection, _ := host.Connection()
			if connection == nil {
				return fmt.Errorf("host %d is not connected", i)
			}
			return call(i, connection.Client)
		})
	}
	return group.Wait()
}

// awaitEnforced makes a change that concerns every host, and waits for it as --wait does.
func (f *fleet) awaitEnforced(t *testing.T) {
	t.Helper()

	var position catalog.Position
	check.Retry(t, "change the service that all hosts call", func() (err error) {
		position, err = f.mesh.Mark(t.Context(), fmt.Sprint("team-", time.Now().UnixNano()))
		return err
	})

	check.Retry(t, "every proxy enforces the change", func() error {
		progress, err := f.api.WaitCallers(t.Context(), position, []catalog.Name{common}, 30*time.Second)
		if err != nil {
			return err
		}
		if !progress.Done || len(progress.Services) != 1 || progress.Services[0].Applied != *hosts {
			return fmt.Errorf("done: %t, progress: %+v", progress.Done, progress.Services)
		}
		return nil
	})
}
