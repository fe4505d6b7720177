//go:build integration

package fault_test

import (
	"cmp"
	"fmt"
	"os"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/fault/cluster"
	"github.com/meshd/meshd/tests/fault/stores"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
)

// storeKinds are those that STORE names, with commas; etcd by default.
func storeKinds() []string { return strings.Split(cmp.Or(os.Getenv("STORE"), stores.Etcd), ",") }

func meshctl(s *cluster.Server, args ...string) machines.Result {
	return s.Run("env", append([]string{"MESH_ADDR=" + s.Socket(), cluster.Program("meshctl")}, args...)...)
}

// says waits until meshctl prints all of some texts, and ends with a code.
func says(s *cluster.Server, code int, command string, texts ...string) {
	s.T.Helper()
	check.Within(s.T, check.Timeout, "meshctl "+command, func() string {
		r := meshctl(s, strings.Fields(command)...)
		for _, text := range texts {
			if r.Code != code || !strings.Contains(r.Stdout+r.Stderr, text) {
				return fmt.Sprintf("want exit %d and %q: %+v", code, text, r)
			}
		}
		s.T.Logf("%s$ meshctl %s\n%s%s", s.Name, command, r.Stderr, r.Stdout)
		return ""
	})
}

// TestExternalStore: the leader of a real store is killed, frozen and cut off, then the leading server
// is, and then the whole store is down. Clients see one history, and no request is lost.
func TestExternalStore(t *testing.T) {
	cluster.ParallelRow(t, func(r *cluster.Run) {
		c := cluster.New(r.T, cluster.Plan{Servers: 3, Store: storeKinds()[0]})
		traffic := c.Mesh(cluster.Programs()).Traffic(40)
		reachAgents(c)
		l := c.Load(r.Random, 12, 150)
		var took []time.Duration
		// endure lets a fault last until writes succeed again, and every server has been asked.
		endure := func(heal func()) {
			took = append(took, l.NextAck(r.T, l.Now(), check.Timeout))
			for _, s := range c.Servers {
				s.Ready(check.Timeout)
				l.Ask(r.Context(), s)
			}
			traffic.More(r.T)
			heal()
		}
		for range r.Rounds(1) {
			m := c.Store.Leader()
			m.Process.Kill(syscall.SIGKILL)
			endure(m.Start)
			m = c.Store.Leader()
			m.Process.Kill(syscall.SIGSTOP)
			endure(func() { m.Process.Kill(syscall.SIGCONT) })
			m = c.Store.Leader()
			c.Net.Cut(r.T, []*machines.Host{m.Host}, c.Store.Hosts(m)) // the servers still reach it
			endure(func() { c.Net.Heal(r.T) })
			loseLeader(r, c, l)
		}
		for _, m := range c.Store.Members {
			m.Process.Kill(syscall.SIGKILL)
		}
		says(c.Servers[0], 6, "check", "server s1: "+c.Store.Kind+" has not responded since 20")
		for _, m := range c.Store.Members {
			m.Start()
		}
		l.NextAck(r.T, l.Now(), check.Timeout)
		l.Check(r.T)
		traffic.End(r.T)

		electionTimeout := time.Second
		if c.Store.Kind == stores.Consul {
			electionTimeout = 5 * time.Second
		}
		r.Measured("the leader of "+c.Store.Kind+" fails: to the next write", took, 3*electionTimeout, 6*electionTimeout)
	})
}

// loseLeader cuts the leading server off from the store until another leads, and kills that one.
func loseLeader(r *cluster.Run, c *cluster.Cluster, l *cluster.Load) {
	cut := c.Leader()
	c.Net.Cut(r.T, cluster.Hosts(cut), c.Store.Hosts())
	l.NextAck(r.T, l.Now(), check.Timeout)
	l.Ask(r.Context(), cut)
	next := c.Leader()
	if next == cut {
		r.Errorf("%s leads without its store", cut.Name)
	}
	c.Net.Heal(r.T)
	next.Kill()
	next.Start()
	next.Ready(check.Timeout)
	cut.Ready(check.Timeout)
}

// reachAgents asks every server about the two agents. At least one server has neither.
func reachAgents(c *cluster.Cluster) {
	for _, s := range c.Servers {
		says(s, 0, "intention allow web api --wait --replace --reason "+s.Name, "api 1/1, web 1/1 proxies")
		says(s, 0, "top --once", "watching 2 hosts", "api")
		tap := s.Host.Start("tap", "env", "MESH_ADDR="+s.Socket(), cluster.Program("meshctl"), "tap", "-o", "json")
		check.Within(s.T, check.Timeout, "tap shows what the callee sees", func() string {
			if text := machines.Tail(tap.Log, 3); !strings.Contains(text, `"vm-b"`) {
				return "only: " + text
			}
			return ""
		})
		tap.Kill(syscall.SIGKILL)
		if _, err := os.Stat(s.Path("data", "store")); err == nil {
			s.T.Errorf("%s has a Raft log", s.Name)
		}
	}
	s := c.Servers[0]
	says(s, 0, "members", "s1", "s2", "s3", "leader")
	says(s, 0, "audit list --server s3", "intention")
	for _, command := range []string{"list-peers", "transfer", "remove s2"} {
		says(s, 0, "operator raft "+command, "the state is in "+c.Store.Kind)
	}
}
