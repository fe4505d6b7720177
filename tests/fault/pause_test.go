//go:build integration

package fault_test

import (
	"syscall"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/bench/agents"
	"github.com/meshd/meshd/tests/fault/cluster"
	"github.com/meshd/meshd/tests/testutil/check"
)

// pauseTarget is how soon after the end of a pause every host must have a new change.
const pauseTarget = 5 * time.Second

// TestStorePause freezes all members of an external store. No agent reconnects, and changes flow again promptly.
func TestStorePause(t *testing.T) {
	cluster.ParallelRow(t, func(r *cluster.Run) {
		c := cluster.New(r.T, cluster.Plan{Servers: 3, Store: storeKinds()[0]})
		mesh, fleet := pauseFleet(r, c)
		streams := fleet.Streams()

		for _, member := range c.Store.Members {
			member.Process.Kill(syscall.SIGSTOP)
		}

		awaitOutage(r, fleet)

		for _, member := range c.Store.Members {
			member.Process.Kill(syscall.SIGCONT)
		}

		took := []time.Duration{synced(r, mesh, fleet, "resumed", time.Now())}
		r.Measured("the store resumes: to the last agent that has a change", took, pauseTarget, pauseTarget)

		c.Store.Leader().Process.Kill(syscall.SIGKILL)
		r.Logf("all agents have a change %s after the store's leader died", synced(r, mesh, fleet, "elected", time.Now()))
		r.Count("the store pauses and elects a leader: reconnections", int(fleet.Streams()-streams), 0)
	})
}

// TestRaftPause cuts all servers off from each other, so each one must shed its agents. They return with the quorum.
func TestRaftPause(t *testing.T) {
	cluster.ParallelRow(t, func(r *cluster.Run) {
		c := cluster.New(r.T, cluster.Plan{Servers: 3})
		mesh, fleet := pauseFleet(r, c)

		for i, server := range c.Servers[:2] {
			c.Net.Cut(r.T, cluster.Hosts(server), cluster.Hosts(c.Servers[i+1:]...))
		}

		awaitOutage(r, fleet)

		elections := len(c.Elections())
		healed := time.Now()
		c.Net.Heal(r.T)
		c.NewLeader(elections)
		r.Logf("a leader was elected after %s", time.Since(healed))

		took := []time.Duration{synced(r, mesh, fleet, "resumed", time.Now())}
		r.Measured("the quorum returns: to the last agent that has a change", took, pauseTarget, pauseTarget)
	})
}

// TestPartialPartition cuts two servers off from the external store, and the first also from the third, which has it.
// The first one's agents must not wait out the minute that is allowed if no server can reach the third.
func TestPartialPartition(t *testing.T) {
	const target = 10 * time.Second

	cluster.ParallelRow(t, func(r *cluster.Run) {
		c := cluster.New(r.T, cluster.Plan{Servers: 3, Store: storeKinds()[0]})
		healthy := c.Servers[2]

		// With 30 agents, the first server almost certainly has some.
		size := agents.Size{Agents: 30, Services: 30, Instances: 30, Intentions: 30, Upstreams: 5}
		mesh := agents.NewMesh(size, healthy.API(), addresses(c.Servers...))
		fleet := connect(r, mesh)
		synced(r, mesh, fleet, "before", time.Now())

		cut := time.Now()
		c.Net.Cut(r.T, cluster.Hosts(c.Others(healthy)...), c.Store.Hosts())
		c.Net.Cut(r.T, cluster.Hosts(c.Servers[0]), cluster.Hosts(healthy))

		took := []time.Duration{synced(r, mesh, fleet, "partitioned", cut)}
		r.Measured("a partial partition: to the last agent that has a change", took, target, target)
	})
}

func pauseFleet(r *cluster.Run, c *cluster.Cluster) (*agents.Mesh, *agents.Fleet) {
	n := check.Size(12, 1000)
	size := agents.Size{Agents: n, Services: n, Instances: n, Intentions: n, Upstreams: 5}
	mesh := agents.NewMesh(size, c.Leader().API(), addresses(c.Servers...))
	fleet := connect(r, mesh)
	synced(r, mesh, fleet, "before", time.Now())

	return mesh, fleet
}

// awaitOutage waits until every agent knows that it isn't being served. At full size, the outage lasts 30 seconds.
func awaitOutage(r *cluster.Run, fleet *agents.Fleet) {
	over := time.After(time.Duration(check.Size(0, 30)) * time.Second)
	check.Eventually(r.T, "all agents have noticed the outage", func() bool { return len(fleet.Connected()) == 0 })
	<-over
}
