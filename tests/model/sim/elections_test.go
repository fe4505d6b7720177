package sim_test

import (
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/model/sim"
	"github.com/meshd/meshd/tests/testutil/check"
)

func electionsWon(mesh *sim.Mesh) int {
	count := 0
	for _, server := range mesh.Servers {
		count += strings.Count(server.Log(), "election won")
	}
	return count
}

// splitLeader returns the leader and its followers.
func splitLeader(mesh *sim.Mesh) (leader *sim.Server, followers []*sim.Server) {
	status := check.Must(mesh.Servers[0].API.Status(mesh.Context()))

	leads := map[string]bool{}
	for _, member := range status.Members {
		leads[member.Name] = member.Leader
	}

	for _, server := range mesh.Servers {
		if leads[server.Config.Name] {
			leader = server
		} else {
			followers = append(followers, server)
		}
	}
	return leader, followers
}

// checkElections cuts off the leader of a healthy cluster twice. It must survive the first silence, and be replaced in time during the second.
func checkElections(t *testing.T, mesh *sim.Mesh, silence, failover time.Duration) {
	t.Helper()

	leader, followers := splitLeader(mesh)
	before := electionsWon(mesh)
	cutOff := func() {
		mesh.Logf("partition the leader, %s", leader)
		for _, follower := range followers {
			mesh.Network.Partition(leader.Net, follower.Net)
		}
	}

	cutOff()
	time.Sleep(silence)
	mesh.Network.Heal()
	time.Sleep(failover)

	if electionsWon(mesh) != before {
		t.Fatalf("%s of silence caused an election", silence)
	}

	cutOff()
	started := time.Now()
	check.Retry(t, "a write succeeds", func() error {
		_, err := followers[0].API.JoinToken(mesh.Context(), client.JoinTokenRequest{Node: "never-joins"})
		return err
	})

	took := time.Since(started)
	if took > failover || electionsWon(mesh) != before+1 {
		t.Errorf("the failover took %s and %d elections, want one within %s", took, electionsWon(mesh)-before, failover)
	}
}

func TestElectionTimeout(t *testing.T) {
	for name, tt := range map[string]struct{ timeout, silence, failover time.Duration }{
		"default":    {0, time.Second, 3 * time.Second},
		"configured": {5 * time.Second, 1800 * time.Millisecond, 6 * time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			simulate(t, func(t *testing.T, mesh *sim.Mesh) {
				mesh.AddServers(3)
				for _, server := range mesh.Servers {
					server.Config.ElectionTimeout = catalog.Duration(tt.timeout)
				}
				mesh.StartServers()

				checkElections(t, mesh, tt.silence, tt.failover)
			})
		})
	}
}
