//go:build integration

package fault_test

import (
	"testing"
	"time"

	"github.com/meshd/meshd/tests/fault/cluster"
	"github.com/meshd/meshd/tests/testutil/check"
)

// TestRollingRestart: servers are restarted one after the other, then the
// agents, while requests pass two proxies and clients write. Neither loses anything.
func TestRollingRestart(t *testing.T) {
	cluster.ParallelRow(t, func(r *cluster.Run) {
		c := cluster.New(r.T, cluster.Plan{Servers: 3})
		m := c.Mesh(cluster.Programs())
		l := c.Load(r.Random, 8, 150)
		traffic := m.Traffic(check.Size(60, 200))
		var took []time.Duration
		for range r.Rounds(1) {
			for _, s := range c.Servers {
				began := l.Now()
				leads := c.Leader() == s
				s.Stop()

				if leads {
					took = append(took, l.NextAck(r.T, began, check.Timeout))
				}
				traffic.More(r.T)
				s.Start()
				s.Ready(check.Timeout)
				l.NextAck(r.T, l.Now(), check.Timeout)
			}
			for _, h := range []*cluster.Member{m.Web, m.API} {
				h.Agent.Stop()
				traffic.More(r.T)
				h.Agent.Launch()
				traffic.More(r.T)
				<-time.After(700 * time.Millisecond)
			}
		}
		traffic.End(r.T)
		l.Check(r.T)
		r.Measured("the leader is asked to end: to the next write", took, 500*time.Millisecond, time.Second)
	})
}
