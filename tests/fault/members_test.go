//go:build integration

package fault_test

import (
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/fault/cluster"
	"github.com/meshd/meshd/tests/testutil/check"
)

// TestMembership adds, removes and replaces servers under load, and restarts removed ones with their old state. No
// term may have two leaders, and no write may be lost. Elections count only with FULL=1; raftstore's
// TestRemovedMembersCauseNoElection checks them on a fake clock.
func TestMembership(t *testing.T) {
	cluster.ParallelRow(t, func(r *cluster.Run) {
		c := cluster.New(r.T, cluster.Plan{Servers: 3})
		l := c.Load(r.Random, 8, 200)
		first := slices.Clone(c.Servers)
		var added, replaced []time.Duration
		for _, name := range []string{"s4", "s5"} {
			s := c.Add(name)
			s.Configure(0)
			began := time.Now()
			s.Start()
			votes(r.T, c, name)
			added = append(added, time.Since(began))
		}
		// A follower's machine burns down, and another one takes its name.
		burnt := c.Others(append(c.Servers[3:], c.Leader())...)[0]
		before := l.Now()
		burnt.Kill()
		if err := os.RemoveAll(filepath.Join(burnt.Data(), "store")); err != nil {
			r.Fatal(err)
		}
		began := time.Now()
		burnt.Start()
		votes(r.T, c, burnt.Name)
		replaced = append(replaced, time.Since(began))
		l.NextAck(r.T, before, check.Timeout)

		// The leader is taken out as the manual says, and one that is dead.
		stale := c.Leader()
		stale.Stop()
		l.NextAck(r.T, l.Now(), check.Timeout)
		remove(r.T, c, stale)
		dead := c.Others(stale, burnt, c.Leader())[0]
		dead.Kill()
		remove(r.T, c, dead)
		l.NextAck(r.T, l.Now(), check.Timeout)

		// Both come back with what they have.
		elections := len(c.Elections())
		stale.Start()
		dead.Start()
		for range r.Rounds(1) {
			time.Sleep(4 * time.Second)
		}
		l.NextAck(r.T, l.Now(), check.Timeout)
		stale.Kill()
		dead.Kill()
		r.Count("removed servers come back: elections", len(c.Elections())-elections, 0)

		for _, s := range []*cluster.Server{stale, dead} {
			if _, listed := member(r.T, c, s.Name); listed {
				r.Errorf("%s is a member again, with the state that it had", s.Name)
			}
		}
		l.Check(r.T)
		r.Logf("%d servers at first, %d later", len(first), len(c.Servers))
		r.Measured("a server is added under load: to its vote", added, 15*time.Second, 15*time.Second)
		r.Measured("a server that lost its state is replaced: to its vote", replaced, 15*time.Second, 15*time.Second)
	})
}

// remove takes a server that is stopped out of the cluster.
func remove(t *testing.T, c *cluster.Cluster, s *cluster.Server) {
	t.Helper()
	s.Leave()
	check.Within(t, check.Timeout, s.Name+" is taken out", func() string {
		if _, err := c.Leader().API().RemoveServer(t.Context(), s.Name); err != nil {
			if _, listed := member(t, c, s.Name); listed {
				return err.Error()
			}
		}
		return ""
	})
}

// votes waits until a server of that name has its vote.
func votes(t *testing.T, c *cluster.Cluster, name string) {
	t.Helper()
	check.Within(t, check.Timeout, name+" has its vote", func() string {
		if voter, listed := member(t, c, name); !voter {
			return map[bool]string{true: "it has none yet", false: "it is not listed"}[listed]
		}
		return ""
	})
}

// member tells what the leader says of a server.
func member(t *testing.T, c *cluster.Cluster, name string) (voter, listed bool) {
	t.Helper()
	check.Within(t, check.Timeout, "members are listed", func() string {
		all, err := c.Leader().API().Members(t.Context())
		if err != nil {
			return err.Error()
		}
		voter, listed = false, false
		for _, m := range all.Members {
			if m.Name == name {
				voter, listed = m.Voter && m.Problem == "", true
			}
		}
		return ""
	})
	return voter, listed
}
