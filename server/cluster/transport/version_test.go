package transport_test

import (
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/hashicorp/raft"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/cluster/transport"
	"github.com/meshd/meshd/tests/testutil/check"
)

// claimsLevel returns a stand-in for a server of another release: this version, but with a status that reports level.
func claimsLevel(level *atomic.Int32) transport.Local {
	return transport.Local{
		Status: func() transport.Status { return transport.Status{Version: "v0.6.0", FeatureLevel: int(level.Load())} },
	}
}

func TestOldServerJoinsOnlyAfterAnUpgrade(t *testing.T) {
	t.Parallel()

	synctest.Test(t, func(t *testing.T) {
		var level atomic.Int32
		level.Store(catalog.MinFeatureLevel - 1)

		w, key := newWorld(t), ca.GenerateClusterKey()
		current := start(t, w, setup{name: "srv-1", key: key, expect: 1})
		current.awaitMember(t)

		old := start(t, w, setup{name: "srv-2", key: key, join: []string{current.address}, local: claimsLevel(&level)})
		check.Eventually(t, "the refusal in the old server's log", func() bool { return strings.Contains(old.logs.Waiting(), catalog.UpgradeAdvice) })

		if refused := current.Refused(); old.cluster.Member() || len(refused) != 1 || *refused[0] != (transport.TooOldError{Name: "srv-2", Version: "v0.6.0"}) {
			t.Fatalf("got the refusals %v, want srv-2 to stay out", refused)
		}

		level.Store(catalog.MinFeatureLevel)
		old.awaitMember(t)

		if refused := current.Refused(); len(refused) > 0 {
			t.Errorf("got the refusals %v after the upgrade", refused)
		}
	})
}

func TestServerDoesNotJoinAnOldCluster(t *testing.T) {
	t.Parallel()

	synctest.Test(t, func(t *testing.T) {
		var level atomic.Int32
		level.Store(catalog.MinFeatureLevel - 1)

		w, key := newWorld(t), ca.GenerateClusterKey()
		old := start(t, w, setup{name: "srv-1", key: key, expect: 1, local: claimsLevel(&level)})
		old.awaitMember(t)

		current := start(t, w, setup{name: "srv-2", key: key, join: []string{old.address}})
		check.Eventually(t, "the refusal in the log", func() bool { return strings.Contains(current.logs.Waiting(), catalog.UpgradeAdvice) })

		if current.cluster.Member() {
			t.Error("the server has joined")
		}
	})
}

func TestRaftRefusesAnOldMember(t *testing.T) {
	t.Parallel()

	synctest.Test(t, func(t *testing.T) {
		var level atomic.Int32
		level.Store(catalog.MinFeatureLevel)

		current, old := pair(t, setup{local: transport.Local{MayBeOld: func(string) bool { return true }}}, setup{local: claimsLevel(&level)})
		current.respondToRaft(t, &raft.RequestVoteResponse{Granted: true})
		old.respondToRaft(t, &raft.RequestVoteResponse{Granted: true})

		requestVotes := func() (errs []error) {
			for from, to := range map[*host]*host{current: old, old: current} {
				errs = append(errs, from.Transport().RequestVote(
					raft.ServerID(to.id), raft.ServerAddress(to.address), &raft.RequestVoteRequest{}, &raft.RequestVoteResponse{}))
			}

			return errs
		}

		level.Store(catalog.MinFeatureLevel - 1)

		for _, err := range requestVotes() {
			if err == nil || !strings.Contains(err.Error(), catalog.UpgradeAdvice) {
				t.Errorf("got %v, want a refusal with the upgrade path", err)
			}
		}

		// A real upgrade would close the refused connection at once.
		level.Store(catalog.MinFeatureLevel)
		check.Eventually(t, "votes after the upgrade", func() bool {
			errs := requestVotes()
			return errs[0] == nil && errs[1] == nil
		})
	})
}

func TestSlowStartIsNotARefusal(t *testing.T) {
	t.Parallel()

	synctest.Test(t, func(t *testing.T) {
		w, key := newWorld(t), ca.GenerateClusterKey()
		leader := start(t, w, setup{name: "srv-1", key: key, expect: 1})
		leader.awaitMember(t)
		leader.respondToRaft(t, &raft.RequestVoteResponse{})

		loaded := make(chan struct{})
		slow := start(t, w, setup{name: "srv-2", key: key, join: []string{leader.address}, reading: loaded})

		requestVote := func() error {
			return leader.Transport().RequestVote(
				raft.ServerID(slow.id), raft.ServerAddress(slow.address), &raft.RequestVoteRequest{}, &raft.RequestVoteResponse{})
		}

		if requestVote() == nil {
			t.Fatal("a server voted before it had loaded its state")
		}

		close(loaded)
		slow.respondToRaft(t, &raft.RequestVoteResponse{Granted: true})

		if err := requestVote(); err != nil {
			t.Errorf("got %v after the state was loaded, want a vote", err)
		}
	})
}
