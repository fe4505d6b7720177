//go:build integration

package fault_test

import (
	"context"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/fault/cluster"
	"github.com/meshd/meshd/tests/testutil/check"
)

// TestLeaderIsCutOff: the leader is parted from all others, and clients still
// reach it. It may not answer as if it led.
func TestLeaderIsCutOff(t *testing.T) {
	cluster.ParallelRow(t, func(r *cluster.Run) {
		c := cluster.New(r.T, cluster.Plan{Servers: 3})
		l := c.Load(r.Random, 16, 300)
		var took []time.Duration
		for range r.Rounds(2) {
			<-time.After(time.Duration(500+r.Random.IntN(500)) * time.Millisecond)
			leader := c.Leader()
			c.Net.Cut(r.T, cluster.Hosts(leader), cluster.Hosts(c.Others(leader)...))
			cut := l.Now()
			took = append(took, l.NextAck(r.T, cut, check.Timeout))
			for range 3 { // it answers nobody, or the truth
				ctx, cancel := context.WithTimeout(r.Context(), 2*time.Second)
				l.Ask(ctx, leader)
				cancel()
			}
			c.Net.Heal(r.T)
			leader.Ready(check.Timeout)
		}
		l.Check(r.T)
		r.Measured("the leader is cut off: to the next write", took, 2500*time.Millisecond, 3*time.Second)
	})
}

// TestOneWay: what the leader sends does not arrive, or what it is sent.
func TestOneWay(t *testing.T) {
	cluster.ParallelRow(t, func(r *cluster.Run) {
		c := cluster.New(r.T, cluster.Plan{Servers: 3})
		l := c.Load(r.Random, 16, 300)
		var took []time.Duration
		first := r.Random.IntN(2)
		for round := range r.Rounds(2) {
			<-time.After(time.Duration(500+r.Random.IntN(500)) * time.Millisecond)
			leader := c.Leader()
			for _, s := range c.Others(leader) {
				if (round+first)%2 == 0 {
					c.Net.Drop(r.T, 100, leader.Host, s.Host)
				} else {
					c.Net.Drop(r.T, 100, s.Host, leader.Host)
				}
			}
			cut := l.Now()
			took = append(took, l.NextAck(r.T, cut, check.Timeout))
			<-time.After(time.Second)
			c.Net.Heal(r.T)
			leader.Ready(check.Timeout)
		}
		l.Check(r.T)
		r.Measured("one way to or from the leader is cut: to the next write", took, 2500*time.Millisecond, 3*time.Second)
	})
}

// TestBridge partitions the leader from one follower, while both still reach the third server. Elections count only
// with FULL=1; raftstore's TestPartialPartitionCausesNoElection checks them on a fake clock.
func TestBridge(t *testing.T) {
	cluster.ParallelRow(t, func(r *cluster.Run) {
		c := cluster.New(r.T, cluster.Plan{Servers: 3})
		l := c.Load(r.Random, 16, 200)
		for range r.Rounds(1) {
			<-time.After(2 * time.Second)
			leader := c.Leader()
			far := c.Others(leader)[r.Random.IntN(2)]
			elections := len(c.Elections())

			cut := l.Now()
			c.Net.Cut(r.T, cluster.Hosts(leader), cluster.Hosts(far))
			time.Sleep(check.Size(4*time.Second, 15*time.Second))
			l.NextAck(r.T, l.Now(), check.Timeout)
			r.Share("a partial partition: acknowledged writes", l.Rate(cut, l.Now()), l.Rate(cut-time.Second, cut), 30)

			c.Net.Heal(r.T)
			far.Ready(check.Timeout)
			r.Count("a partial partition: elections", len(c.Elections())-elections, 0)
		}
		l.Check(r.T)
	})
}

// TestLoss: every third packet between servers is lost.
func TestLoss(t *testing.T) {
	cluster.ParallelRow(t, func(r *cluster.Run) {
		c := cluster.New(r.T, cluster.Plan{Servers: 3})
		l := c.Load(r.Random, 32, 200)
		<-time.After(3 * time.Second)
		began := l.Now()
		for _, a := range c.Servers {
			for _, b := range c.Others(a) {
				c.Net.Drop(r.T, 30, a.Host, b.Host)
			}
		}
		for range r.Rounds(1) {
			<-time.After(check.Size(5*time.Second, 12*time.Second))
			l.NextAck(r.T, l.Now(), check.Timeout)
		}
		ended := l.Now()
		c.Net.Heal(r.T)
		for _, s := range c.Servers {
			s.Ready(check.Timeout)
		}
		l.Check(r.T)
		r.Share("30 % of packets are lost: acknowledged writes", l.Rate(began, ended), l.Rate(began-2*time.Second, began), 50)
	})
}
