package server_test

import (
	"fmt"
	"net/http"
	"slices"
	"testing"

	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/model/sim"
	"github.com/meshd/meshd/tests/testutil/check"
)

// membersByName returns the members as one server reports them.
func membersByName(t *testing.T, through *sim.Server) map[string]client.Member {
	t.Helper()
	var got client.Members
	if code := call(t, adminHTTP(through), http.MethodGet, "http://x/v1/members", "", "", &got); code != http.StatusOK {
		t.Fatalf("members through %s: %d", through, code)
	}
	byName := map[string]client.Member{}
	for _, m := range got.Members {
		byName[m.Name] = m
	}
	return byName
}

// agreedLeader returns the index of the server that all servers report as the leader, or -1 if they disagree.
func agreedLeader(t *testing.T, servers []*sim.Server) int {
	t.Helper()

	reports := map[string]int{}
	for _, s := range servers {
		for name, member := range membersByName(t, s) {
			if member.Leader {
				reports[name]++
			}
		}
	}

	return slices.IndexFunc(servers, func(s *sim.Server) bool { return reports[s.Config.Name] == len(servers) })
}

// TestOperators sees three servers, moves the leadership, and removes one, through
// any of them.
func TestOperators(t *testing.T) {
	t.Parallel()

	sim.Run(t, func(t *testing.T, mesh *sim.Mesh) {
		servers := startCluster(mesh)

		for i := range servers {
			for name, m := range membersByName(t, servers[i]) {
				if !m.Voter || m.Problem != "" || m.Address == "" || m.FeatureLevel == 0 || m.Started.IsZero() || m.Position.Revision == 0 || m.Applied == 0 {
					t.Errorf("through server %d, %s: %+v", i+1, name, m)
				}
			}
		}

		leader := agreedLeader(t, servers)
		if leader < 0 {
			t.Fatal("the servers disagree about the leader")
		}

		next, third := (leader+1)%3, (leader+2)%3

		name := func(i int) string { return fmt.Sprintf("server-%d", i+1) }

		// A follower decides a dry run by itself, and changes nothing.
		const raft = "http://x/v1/dry-run/operator/raft"
		for _, request := range [][2]string{{http.MethodPost, "/transfer"}, {http.MethodDelete, "/servers/" + name(next)}} {
			code := call(t, adminHTTP(servers[third]), request[0], raft+request[1], "", "", new(any))
			if code != http.StatusOK || agreedLeader(t, servers) != leader || len(membersByName(t, servers[leader])) != 3 {
				t.Fatalf("the dry run of %s returned %d, or changed the cluster", request, code)
			}
		}

		transfer := func(through int, to string) (int, string) {
			var done client.Transferred
			code := call(t, adminHTTP(servers[through]), http.MethodPost, "http://x/v1/operator/raft/transfer", "", fmt.Sprintf(`{"to":%q}`, to), &done)
			return code, done.Leader
		}
		if code, who := transfer(third, name(next)); code != http.StatusOK || who != name(next) {
			t.Fatalf("transfer to %s: %d, %s leads", name(next), code, who)
		}
		check.Eventually(t, "all follow it", func() bool { return agreedLeader(t, servers) == next })
		if code, who := transfer(third, name(next)); code != http.StatusOK || who != name(next) {
			t.Errorf("transfer to the leader: %d, %s leads", code, who)
		}
		if code, _ := transfer(leader, "server-9"); code != http.StatusNotFound {
			t.Errorf("transfer to a server that there is not: %d", code)
		}

		servers[leader].Stop()
		check.Eventually(t, "it is known that the server is gone", func() bool {
			return membersByName(t, servers[third])[name(leader)].Problem != ""
		})
		remove := func(through, which int) int {
			return call(t, adminHTTP(servers[through]), http.MethodDelete, "http://x/v1/operator/raft/servers/"+name(which), "", "", nil)
		}
		if code := remove(third, third); code != http.StatusConflict {
			t.Fatalf("a removal that would leave no majority: %d", code)
		}
		if code, _ := transfer(third, name(leader)); code != http.StatusConflict {
			t.Errorf("transfer to a server that is gone: %d", code)
		}

		removed := remove(third, leader)
		if removed != http.StatusOK {
			t.Fatalf("remove the stopped server: %d", removed)
		}

		check.Eventually(t, "two servers are left", func() bool {
			return len(membersByName(t, servers[third])) == 2 && len(membersByName(t, servers[next])) == 2
		})
		if code := remove(third, leader); code != http.StatusNotFound {
			t.Errorf("remove it twice: %d", code)
		}
	})
}
