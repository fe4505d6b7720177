package raftstore_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/server/store/raftstore"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestReturningMemberCatchesUpAtOnce(t *testing.T) {
	t.Parallel()

	for name, trailing := range map[string]uint64{"from the log": 1000, "from a snapshot": 1} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			synctest.Test(t, func(t *testing.T) {
				c := newClusterOf(t, 3, func(cfg *raftstore.Config) {
					cfg.CommitInterval = 100 * time.Millisecond
					cfg.SnapshotInterval = time.Second
					cfg.SnapshotEntries = 4
					cfg.TrailingEntries = trailing
				})

				// Raft's longest pause is 10 seconds, so at most one of these could end with it by luck.
				for _, outage := range []time.Duration{24 * time.Second, 28 * time.Second} {
					if took := c.timeCatchUp(t, outage); took > 2*time.Second {
						t.Errorf("after an outage of %s, catching up took %s", outage, took)
					}
				}
			})
		})
	}
}

func TestFailedTransfersDoNotBlockWrites(t *testing.T) {
	t.Parallel()

	synctest.Test(t, func(t *testing.T) {
		c := newClusterOf(t, 3, func(cfg *raftstore.Config) { cfg.CommitInterval = 100 * time.Millisecond })
		leader := c.members[c.leaderIndex()]
		follower := (c.leaderIndex() + 1) % len(c.members)
		c.isolate(follower)

		txn := store.Txn{Ops: []store.Op{{Key: "key"}}}
		_, err := leader.Commit(t.Context(), txn)
		check.NoError(t, err)

		for range 3 {
			time.Sleep(time.Second)

			if leader.Transfer(t.Context(), c.members[follower].cfg.ID) == nil {
				t.Fatal("transferred leadership to an unreachable member")
			}
		}

		time.Sleep(30 * time.Second) // longer than Raft's backoff

		_, err = leader.Commit(t.Context(), txn)
		check.NoError(t, err)
	})
}

// timeCatchUp cuts off a follower, and returns how long after the outage it has the writes that it missed.
func (c *cluster) timeCatchUp(t *testing.T, outage time.Duration) time.Duration {
	t.Helper()

	leader := c.members[c.leaderIndex()]
	follower := (c.leaderIndex() + 1) % len(c.members)
	c.isolate(follower)

	var last store.Position
	for i := range byte(8) {
		position, err := leader.Commit(t.Context(), store.Txn{Ops: []store.Op{{Key: "key", Value: []byte{i}}}})
		check.NoError(t, err)
		last = position
	}

	time.Sleep(outage)
	c.connect(follower)

	returned := time.Now()
	follow(t, c.members[follower], last)

	return time.Since(returned)
}
