//go:build integration

package fault_test

import (
	"os"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/fault/cluster"
	"github.com/meshd/meshd/tests/fault/stores"
	"github.com/meshd/meshd/tests/testutil/check"
)

// TestConsulElection kills the leader of three real Consul servers with default timing. No agent is disconnected, and
// no request fails. It then checks that only the test build accepts that version of Consul.
func TestConsulElection(t *testing.T) {
	cluster.ParallelRow(t, func(r *cluster.Run) {
		c := cluster.New(r.T, cluster.Plan{Servers: 3, Faulty: true, Store: stores.Consul})
		mesh := c.Mesh(cluster.Programs())
		traffic := mesh.Traffic(10)

		connections := func() (count int) {
			for _, member := range []*cluster.Member{mesh.Web, mesh.API} {
				log := check.Must(os.ReadFile(member.Agent.LogFile()))
				count += strings.Count(string(log), `msg="connected to a server`)
			}
			return count
		}
		reachBothAgents := func(reason string) {
			for _, s := range c.Servers {
				says(s, 0, "intention allow web api --wait --replace --reason "+reason+s.Name, "api 1/1, web 1/1 proxies")
			}
		}

		reachBothAgents("before-")
		before := connections()
		if before < 2 {
			r.Fatalf("two agents logged %d connections", before)
		}

		c.Store.Leader().Process.Kill(syscall.SIGKILL)
		outage := c.Servers[0].Ready(check.Timeout)
		r.Logf("Consul was unavailable for %s", outage.Round(time.Millisecond))

		reachBothAgents("after-")
		if after := connections(); after != before {
			r.Errorf("the agents reconnected %d times during the election", after-before)
		}
		traffic.End(r.T)

		expectConsulRefused(r.T, c)
	})
}

// expectConsulRefused starts the meshd that users get on the cluster's Consul, which is too old for it.
func expectConsulRefused(t *testing.T, c *cluster.Cluster) {
	t.Helper()

	shipped := c.Add("s4")
	shipped.Leave()
	shipped.ConfigureWithoutRaft()
	shipped.Process.UsePrograms(cluster.Programs())
	shipped.Start()

	check.Eventually(t, "the shipped server exits", func() bool { return !shipped.Process.Running() })

	log := string(check.Must(os.ReadFile(shipped.Process.LogFile())))
	if shipped.Process.Err() == nil || !strings.Contains(log, "use Consul 1.14 or newer") {
		t.Errorf("the shipped server exited with %v, want an error that names the minimum version:\n%s",
			shipped.Process.Err(), log)
	}
}
