//go:build integration

package fault_test

import (
	"os"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/fault/cluster"
	"github.com/meshd/meshd/tests/testutil/check"
)

// TestClocks moves each server's wall clock forward and back by an hour, which must not cause an election.
// It needs real processes, because a fake clock can't move wall time without monotonic time.
func TestClocks(t *testing.T) {
	cluster.ParallelRow(t, func(r *cluster.Run) {
		// The longest timeout keeps a busy machine from causing an election, and an hour still exceeds it.
		c := cluster.New(r.T, cluster.Plan{Servers: 3, Clock: true, Config: "election_timeout = \"5s\"\n"})
		l := c.Load(r.Random, 8, 200)

		offsets := []time.Duration{-time.Hour, 0, time.Hour}
		elections := len(c.Elections())
		for round := range r.Rounds(4) {
			for i, s := range c.Servers {
				s.SetClock(offsets[(i+round)%len(offsets)])
			}

			time.Sleep(1500 * time.Millisecond) // lets periodic checks see the jump
			l.NextAck(r.T, l.Now(), check.Timeout)
		}
		if n := len(c.Elections()) - elections; n > 0 {
			r.Errorf("the clock jumps caused %d elections", n)
		}

		// One that starts with a wrong clock is let in by the others all the same.
		last := c.Others(c.Leader())[0]
		for _, offset := range []time.Duration{time.Hour, 0} {
			last.Stop()
			last.SetClock(offset)
			last.Start()
			last.Ready(check.Timeout)
		}
		for _, s := range c.Servers {
			s.SetClock(0)
		}
		l.Check(r.T)

		if behind, ahead := jumps(t, c); behind > -3500*time.Second || ahead < 3500*time.Second {
			r.Errorf("the logs jump by %s and %s: the clocks were not moved, so this proves nothing", behind, ahead)
		}
	})
}

// jumps returns the largest steps of time between lines of the servers' logs.
func jumps(t *testing.T, c *cluster.Cluster) (behind, ahead time.Duration) {
	t.Helper()
	for _, s := range c.Servers {
		data, err := os.ReadFile(s.Process.Log)
		if err != nil {
			t.Fatal(err)
		}
		var last time.Time
		for line := range strings.Lines(string(data)) {
			field, _, _ := strings.Cut(strings.TrimPrefix(line, "time="), " ")
			at, err := time.Parse(time.RFC3339Nano, field)
			if err != nil {
				continue
			}
			if step := at.Sub(last); !last.IsZero() {
				behind, ahead = min(behind, step), max(ahead, step)
			}
			last = at
		}
	}
	return behind, ahead
}
